"""The sparse recipe on virtual ranks: its rule, its bytes, one shared model, and exact resume."""

from __future__ import annotations

import tracemalloc
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pytest
from rows import cluster_of

from gossip_hvd.adapter.options import choose
from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import ConfigError, NotFiniteError
from gossip_hvd.methods import Pull, Schedule, Sparse
from gossip_hvd.methods.contract import Arrival, Context
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.tools.simulation.optimizers import SGD
from gossip_hvd.transport.traffic import Traffic

BLOCKS = 10
SIZE = BLOCKS * 4096


def simulation(
    sizes: Sequence[int], ratio: Any = 250, size: int = SIZE, dtype: str = "float32", **options: Any
) -> Simulation:
    itemsize = dtype_of(dtype).itemsize
    fields = [Field("first", dtype, 64, itemsize), Field("second", dtype, size - 64, itemsize)]
    options = {"timing": "delayed", **options}
    method = options.pop("method", None) or Sparse(ratio).fitted("SGD").with_momentum(0.5)
    made = Simulation(cluster_of(sizes), method, Layout.blocks(fields), **options)
    made.fill([np.linspace(1, 2, made.values(0).size)] * len(sizes))
    return made


def noise(step: int, node: int, size: int) -> Array:
    return np.random.default_rng([step, node]).standard_normal(size, np.float32)


def sgd(arrays: Mapping[str, Array]) -> None:
    arrays["weights"][...] -= arrays["gradients"] / 64


def train(run: Simulation, steps: range) -> None:
    for step in steps:
        run.train(lambda node, x, step=step: x + noise(step, node, x.size), sgd)  # type: ignore[misc]


def shared(run: Simulation) -> Array:
    """θ, which must be the same on all nodes."""
    first, *others = (
        np.concatenate([run.engines[rank].ctx.values.arrays["shared"] for rank in ranks])
        for ranks in run.cluster.nodes
    )
    assert all(np.array_equal(first, other) for other in others)
    return first.view(run.values(0).dtype)


def sent(run: Simulation) -> int:
    return run.engines[0].ctx.record.bytes_sent


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["delayed", "blocking"])
@pytest.mark.parametrize(("nodes", "version"), [(2, 2), (5, 2), (4, 3)])
def test_it_follows_its_equations(nodes: int, version: int, timing: str) -> None:
    """With c = 2, δ = ½ and g = 2, and the engine's order of operations."""
    method, s = Sparse(gain=2, local_rate=0.5, lead=2, drift=0.5), 0.5
    if version == 3:
        method, s = Sparse(lead=2, drift=0.5, version=3).fitted("AdamW"), 1.3
    run = simulation([1] * nodes, timing=timing, method=method)
    turns, codecs = method.budget(250, nodes)
    x = run.nodes()
    theta, e, lead, flying = x[0].copy(), np.zeros_like(x), np.zeros_like(x), []

    def merge(due: Array, c: Array) -> None:
        terms = (np.float32(1 / nodes) * c).reshape(nodes, -1, 4096)
        allowed = np.abs(np.sign(terms)).sum(axis=(0, 2))
        factors = (allowed / np.square(np.sign(terms).sum(axis=0)).sum(axis=1)).clip(0.95 / 2, 1)
        mean = (sum(terms) * factors[:, None]).ravel()
        mean = codecs[1].quantized(mean, 0) if nodes > 2 else mean
        c = c * (mean != 0)
        d = (x - theta + e)[:, due] - c + 0.5 * (mean - c)
        theta[due] += 2 * mean
        x[:, due] = theta[due] + 0.5 * d
        e[:, due] = 0.95 * 0.5 * d

    for step in range(12):
        replica = x - lead
        stepped = replica - (x + [noise(step, node, SIZE) for node in range(nodes)]) / 64
        lead = s * 2 * (stepped - replica)
        x = stepped + (s - 1) * (stepped - replica) + lead
        if flying:
            merge(*flying.pop())
        due = np.arange(SIZE) // 4096 % turns == step % turns
        flying.append((due, np.array([codecs[0].quantized(d, 0) for d in (x - theta + e)[:, due]])))
        if timing == "blocking":
            merge(*flying.pop())
    train(run, range(12))
    assert np.array_equal(run.nodes(), x)
    assert np.array_equal(shared(run), theta)


@pytest.mark.extended
@pytest.mark.parametrize(("nodes", "ratio"), [(2, 20), (2, 250), (3, 1000), (4, 20), (8, 250)])
def test_it_sends_so_many_times_fewer_bytes_evenly(nodes: int, ratio: int) -> None:
    turns, _ = Sparse().budget(ratio, nodes)
    size = 24 * turns * 4096
    run, counts = simulation([1] * nodes, ratio, size, timing="blocking"), [0]
    for _ in range(turns + 1):
        run.step()
        counts.append(sent(run))
    (each,) = set(np.diff(counts))
    notes = 16 * (nodes - 1)
    assert ratio * (each - notes) <= 2 * (nodes - 1) / nodes * 4 * size <= 1.05 * ratio * each


@pytest.mark.extended
def test_it_keeps_its_arrays_and_little_else() -> None:
    size = 1 << 21
    tracemalloc.start()
    try:
        run = simulation([1] * 3, size=size, slots=(), method=Sparse())
        tracemalloc.reset_peak()
        for _ in range(6):
            run.step()
        shards = tracemalloc.get_traced_memory()[1] / (3 * 4 * size)
    finally:
        tracemalloc.stop()
    assert 3 < shards - 1 < 3.2


@pytest.mark.release
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float64"])
@pytest.mark.parametrize("sizes", [(1, 2), (2, 3, 1)])
def test_nodes_of_any_sizes_learn_one_model(sizes: Sequence[int], dtype: str) -> None:
    runs = [simulation(sizes, 20, 9001, dtype, order=order) for order in (0, 1)]
    for run in runs:
        train(run, range(45))
    assert np.array_equal(shared(runs[0]), shared(runs[1]))
    assert np.abs(shared(run).astype(float)).mean() < 1.1
    for node, ranks in enumerate(run.cluster.nodes):
        assert all(np.array_equal(run.values(rank), run.nodes()[node]) for rank in ranks)


@pytest.mark.extended
@pytest.mark.parametrize("sizes", [(1, 1), (2, 1, 1)])
def test_a_resume_is_exact(sizes: Sequence[int]) -> None:
    run, resumed = simulation(sizes), simulation(sizes, order=5)
    train(run, range(7))
    resumed.fill(run.nodes())
    for old, new in zip(run.engines, resumed.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    for one in (run, resumed):
        train(one, range(7, 14))
    assert np.array_equal(run.nodes(), resumed.nodes())


def test_the_merge_takes_the_shared_model_unless_the_exact_mean_is_asked_for() -> None:
    run = simulation((1, 2, 1), method=Sparse())
    train(run, range(7))
    run.drain()
    theta, before = shared(run), sent(run)
    run.average()
    assert sent(run) - before < 100
    assert all(np.array_equal(run.values(rank), theta) for rank in range(4))
    train(run, range(7, 9))
    run.drain()
    mean, theta = run.nodes().mean(axis=0), shared(run)
    run.run([engine.average(exact=True) for engine in run.engines])
    np.testing.assert_allclose(run.nodes()[0], mean, rtol=1e-6)
    assert np.array_equal(run.nodes()[2], run.nodes()[0])
    assert np.array_equal(theta, shared(run))


def drift(run: Simulation, steps: range) -> None:
    """Steps whose gradients do not depend on the weights, so that a merge can change nothing."""
    for step in steps:
        run.train(lambda node, x, step=step: 1 + noise(step, node, x.size), sgd)


@pytest.mark.extended
@pytest.mark.parametrize("exact", [False, True])
@pytest.mark.parametrize("method", [None, Sparse()], ids=["with lead", "without"])
def test_training_goes_on_from_the_replica_after_merges_and_a_resume(
    method: Any, exact: bool
) -> None:
    plain, merged, resumed = (
        simulation((1, 2, 1), timing="blocking", method=method, dtype="float64") for _ in range(3)
    )
    drift(plain, range(12))
    for step in range(11):
        drift(merged, range(step, step + 1))
        for _ in range(step % 3):
            merged.run([engine.average(exact=exact) for engine in merged.engines])
            assert np.array_equal(merged.nodes()[0], merged.nodes()[1])
    resumed.fill(merged.nodes())
    for old, new in zip(merged.engines, resumed.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    drift(resumed, range(11, 12))
    np.testing.assert_allclose(resumed.nodes(), plain.nodes(), atol=1e-9)
    np.testing.assert_allclose(shared(resumed), shared(plain), atol=1e-9)


@pytest.mark.parametrize("change", ["small edit", "load", "replica put back", "broadcast"])
def test_weights_that_are_set_after_a_merge_count(change: str) -> None:
    run = simulation((1, 1), timing="blocking", method=Sparse())
    drift(run, range(8))
    replicas = run.nodes()
    run.average()
    wanted = {
        "small edit": replicas + 0.01,
        "load": 3 * run.nodes(),
        "replica put back": replicas,
        "broadcast": run.nodes(),
    }[change]
    if change == "broadcast":
        run.broadcast(0)
    else:
        run.fill(run.nodes() + 0.01 if change == "small edit" else wanted)
    seen = []
    run.train(lambda _, x: 0 * x, lambda arrays: seen.append(arrays["weights"].copy()))
    np.testing.assert_allclose(seen, wanted, atol=1e-6)


@pytest.mark.parametrize("kind", [Simulation, VectorSimulation])
@pytest.mark.parametrize("merged_before", [False, True])
@pytest.mark.parametrize("equal", [False, True])
def test_a_merge_keeps_a_small_edit_that_no_step_has_followed(
    kind: Any, merged_before: bool, equal: bool
) -> None:
    """Such as averaged weights of the last steps, which differ between the nodes."""
    layout, by_node = Layout.blocks([Field("all", "float32", 8192, 4)]), kind is Simulation
    run = kind(cluster_of((1, 1)), Sparse(lead=4), layout, timing="blocking")
    values = run.nodes if by_node else run.values
    for step in range(8):
        noises = np.array([noise(step, node, 8192) for node in range(2)])
        run.train((lambda node, _, n=noises: n[node]) if by_node else lambda _, n=noises: n, sgd)
    if merged_before:
        run.average()
    edited = values()[[0, 1 - equal]] + np.float32([[0.01], [0.01 if equal else 0.03]])
    run.fill(edited) if by_node else np.copyto(run.values(), edited)
    for _ in range(2):
        run.average()
        np.testing.assert_allclose(values(), [edited.mean(axis=0)] * 2, atol=1e-6)
    assert not (equal and by_node and merged_before) or sent(run) < 8192


def test_putting_the_replica_back_after_each_merge_adds_no_lead() -> None:
    """With a constant gradient, each lead that stayed would be four more steps."""
    runs = [simulation((1, 1), timing="blocking", method=Sparse(lead=4)) for _ in range(2)]
    for step in range(12):
        for run in runs:
            run.train(lambda _, x: np.ones_like(x), sgd)
        if step % 3 == 1:
            replicas = run.nodes()
            run.average()
            run.fill(replicas)
    assert runs[1].nodes().mean() == pytest.approx(runs[0].nodes().mean(), abs=0.2 / 64)


@pytest.mark.release
@pytest.mark.parametrize(("rate", "momentum"), [(1, 0), (0.1, 0.9), (1, 0.9)])
@pytest.mark.parametrize("nodes", [2, 5])
def test_the_gain_backs_off_where_every_node_solves_the_problem_alone(
    nodes: int, rate: float, momentum: float
) -> None:
    """All-reduce converges on ‖x‖² / 2 with these rates, and a fixed gain does not."""

    def error(method: Any) -> float:
        run = VectorSimulation.of_vector(nodes, method, 2048, timing="delayed")
        run.values()[...], optimizer = noise(0, 0, 2048), SGD(momentum)
        with np.errstate(all="ignore"):
            for step in range(600):
                noises = 0.01 * noise(step, 1, nodes * 2048).reshape(nodes, -1)
                run.train(lambda x, n=noises: x + n, lambda a: optimizer.step(a, rate))
        return float(run.values("shared")[0].std())

    assert error(Sparse().fitted("SGD").with_momentum(momentum)) < 0.3


@pytest.mark.parametrize(
    ("optimizer", "momentum", "gain", "factors"),
    [
        ("AdamW", 0.9, 6.6, (1, 8.1)),
        ("PagedAdamW8bit", 0.99, 6.6, (1, 20)),
        ("Adam", 0, 6.6, (1, 0)),
        ("SGD", 0.9, 6.6, (0.8 / 16 ** (1 / 3), 4.225)),
        ("Lion", 0.9, 2.52, (1, 0)),
        ("AdamWScheduleFree", 0.9, 2.52, (1, 0)),
    ],
)
def test_the_defaults_on_16_nodes_follow_the_optimizer(
    optimizer: str, momentum: float, gain: float, factors: tuple[float, float]
) -> None:
    method = Sparse().fitted(optimizer).with_momentum(momentum)
    state = method.start(16, 1, 0)
    assert method.gain_in(state) == pytest.approx(gain, abs=1e-3)
    assert method.step_factors(state, 0) == pytest.approx((factors[0], 0))
    assert method.step_factors(state, 5000) == pytest.approx(factors, abs=1e-3)


@pytest.mark.parametrize(("ratio", "scale"), [(50, 1.075), (250, 1.3), (1000, 1.3)])
def test_version_3_changes_the_defaults_of_adam_only(ratio: int, scale: float) -> None:
    def defaults(optimizer: str, version: int) -> tuple[float, ...]:
        method = Sparse(ratio, version=version).fitted(optimizer).with_momentum(0.9)
        state = method.start(4, 1, 0)
        return method.gain_in(state), *method.step_factors(state, 5000)

    assert defaults("AdamW", 3) == pytest.approx((2, scale, 3))
    assert all(defaults(name, 3) == defaults(name, 2) for name in ("SGD", "Lion"))


def test_a_run_keeps_version_2_when_it_resumes_under_version_3() -> None:
    run, resumed = (
        simulation((1, 1), method=Sparse(version=version).fitted("AdamW").with_momentum(0.9))
        for version in (2, 3)
    )
    train(run, range(7))
    resumed.fill(run.nodes())
    for old, new in zip(run.engines, resumed.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
        assert checked(plain_state(new), new).state.version == 2
    for one in (run, resumed):
        train(one, range(7, 14))
    assert np.array_equal(run.nodes(), resumed.nodes())


@pytest.mark.extended
@pytest.mark.parametrize("change", ["start", "one node", "all nodes", "twice", "mask"])
def test_nodes_that_begin_apart_get_one_model_again(change: str) -> None:
    run = simulation((1, 2, 1))
    train(run, range(0 if change == "start" else 4))
    for step in range(4, 5 + (change == "twice")):
        x = run.nodes()
        if change == "mask":
            x[:, ::2] = 0
        else:
            x[slice(None) if change == "all nodes" else step % 3] *= 9**step
        run.fill(x)
        train(run, range(step, step + 1))
    train(run, range(6, 10))
    assert shared(run).any()
    assert run.engines[0].rounds.plan(10).sparse


def test_a_broadcast_and_a_load_on_all_nodes_need_no_dense_round() -> None:
    run = simulation((1, 1, 1))
    run.fill([[1], [2], [3]])
    run.broadcast(1)
    train(run, range(4))
    run.fill([[100]] * 3)
    train(run, range(4, 8))
    run.broadcast(2)
    train(run, range(8, 10))
    assert shared(run).min() > 50
    assert sent(run) < SIZE


@pytest.mark.extended
@pytest.mark.parametrize("timing", ["delayed", "blocking"])
@pytest.mark.parametrize("sites", [None, [[0, 2], [1]], [[0], [1, 3], [2]]])
def test_the_vectorised_simulation_has_the_same_bits(sites: Any, timing: str) -> None:
    cluster = cluster_of((1, 2, 1, 1)[: 3 + (len(sites or ()) == 3)])
    cluster = cluster.in_sites(sites) if sites else cluster
    layout, found = Layout.blocks([Field("all", "float32", 30_000, 4)]), []
    for kind in (Simulation, VectorSimulation):
        run = kind(cluster, Sparse().fitted("SGD").with_momentum(0.9), layout, timing=timing)
        for step in range(12):
            if step == 4:
                for x in (
                    map(run.values, cluster.nodes[1]) if kind is Simulation else run.values()[1:2]
                ):
                    x[...] += 100
            if step == 9:
                run.average()
            if kind is Simulation:
                train(run, range(step, step + 1))
            else:
                noises = [noise(step, node, 30_000) for node in range(len(cluster.nodes))]
                run.train(lambda x, noises=noises: x + noises, sgd)
        found.append(run.nodes() if kind is Simulation else run.values())
    assert np.array_equal(*found)


@pytest.mark.parametrize(
    ("ratio", "load", "work", "chosen"),
    [
        (250, 0.01, 0.0, 125),  # The bytes rise step by step,
        (125, 0.01, 0.0, 50),
        (50, 0.01, 0.0, 50),
        (250, 0.01, 0.08, 180),  # and only as far as the arithmetic of fewer turns pays.
        (250, 0.95, 0.0, 250),
        (250, 1.5, 0.0, 500),
        (250, 50, 0.0, 1000),
    ],
)
def test_auto_takes_the_mildest_ratio_that_fits_and_pays(ratio, load, work, chosen) -> None:
    method = Sparse(ratio)
    assert method.tuned(method.start(2, 1, 0), load, work).ratio == chosen


@pytest.mark.parametrize(("nodes", "version", "chosen"), [(2, 3, 250), (4, 3, 125), (2, 2, 125)])
def test_a_pair_with_one_machines_batch_spends_less_time_on_bytes(nodes, version, chosen) -> None:
    method = Sparse(version=version)
    assert method.tuned(method.start(nodes, 1, 0), load=0.01, work=0.04).ratio == chosen


@pytest.mark.parametrize("mean_share", [1.0, 0.6])
def test_the_compiled_loops_give_the_bits_of_numpy(monkeypatch, mean_share) -> None:
    method = Sparse(version=3).fitted("AdamW")
    state = method.observe(method.start(2, 1, 0), 0, Context(mean_share=mean_share))
    stage = method.plan(state, 0, 0).stages[0]

    def message_and_merged() -> bytes:
        x, theta, e, sent, mean = np.random.default_rng(0).standard_normal((5, 999), np.float32)
        x[:2] = theta[:2] = np.inf, 0.0
        e[1], sent[1], mean[1::3] = -0.0, -1.0, 0.0
        slots = {"weights": x, "shared": theta, "residual": e}
        with np.errstate(invalid="ignore"):
            message = method.message(state, 0, "weights", 0, slots)
            arrival = Arrival(stage, "weights", 0, (), (), sent, [mean], {}, np.zeros(1), 0)
            method.apply(state, arrival, slots)
        return np.stack([message, x, theta, e]).tobytes()

    assert mixing.fit(np.zeros(999, np.float32))
    compiled = message_and_merged()
    monkeypatch.setattr(mixing, "FEWEST", 1 << 30)  # NumPy takes all shorter arrays.
    assert compiled == message_and_merged()


def test_a_run_with_a_fixed_ratio_keeps_it_when_it_resumes_under_auto() -> None:
    fixed, resumed = simulation((1, 1), 100), simulation((1, 1), "auto")
    train(fixed, range(3))
    for old, new in zip(fixed.engines, resumed.engines, strict=True):
        state = checked(plain_state(old), new).state
        assert state.ratio == 100
        assert not new.method.tunes(state)


@pytest.mark.parametrize("value", [np.nan, -np.inf, 1e20])
def test_a_diverging_node_names_the_option_to_lower(value: float) -> None:
    run = simulation((1, 1, 1))

    def gradient(node: int, x: Array) -> Array:
        return np.where((np.arange(x.size) == 70) & (node == 1), value, 0)

    with pytest.raises(NotFiniteError, match=r"node 1.*'second'.*Lower compression_ratio"):
        run.train(gradient, sgd)


def test_the_recipe_is_delayed_and_has_one_option() -> None:
    method, options, _ = choose(None, {"recipe": "sparse", "compression_ratio": 100.0})
    assert (method, options.timing) == (Sparse(100), "awc")


@pytest.mark.parametrize(
    "options",
    [
        *({"compression_ratio": ratio} for ratio in (19, 1001, float("nan"), "many")),
        {"wire_dtype": "int4"},
        {"nan_policy": "skip"},
        {"gain": 0},
        {"lead": -1},
        {"local_rate": 0},
        {"drift": 2},
        {"version": 4},
        {"version": 1},
        {"timing": "blocking", "compression_ratio": "auto"},
        {"compression_ratio": 100, "recipe": "accurate"},
    ],
)
def test_what_does_not_fit_is_refused_by_name(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(options))):
        choose(None, {"recipe": "sparse", **options})


def test_it_is_no_part_of_another_method() -> None:
    for method in (Pull(Sparse()), Schedule({0: "allreduce", 5: Sparse()})):
        with pytest.raises(ConfigError, match="use it alone"):
            method.start(2, 1, 0)


def on_a_long_link(run: Simulation, fragment: int) -> Simulation:
    for engine in run.engines:
        ctx = engine.ctx
        ctx.wire.round_trip, ctx.wire.fragment = 1.0, fragment
        ctx.asking, ctx.sending = (Traffic(9000, 3000, adapts=True, clock=float) for _ in "as")
        ctx.sending.use_estimator_of(ctx.asking)
        ctx.asking.link._assumed_rate = (0, 300, 1e9)[ctx.rank % 3]  # its credit
    return run


@pytest.mark.release
@pytest.mark.parametrize("fragment", [64, 700, 1 << 17])
@pytest.mark.parametrize("timing", ["blocking", "delayed"])
@pytest.mark.parametrize("sizes", [(1, 1), (2, 1), (1, 3, 2, 1)])
def test_no_value_depends_on_the_fusion_of_messages_on_a_long_link(sizes, timing, fragment):
    near, far = (simulation(sizes, size=50 * 4096 + 99, timing=timing, order=i) for i in range(2))
    for run in (near, on_a_long_link(far, fragment)):
        train(run, range(7))
        run.drain()
    assert far.board.idle()
    for rank in range(sum(sizes)):
        assert far.values(rank).tobytes() == near.values(rank).tobytes()


@pytest.mark.parametrize(("nodes", "stages"), [(2, 1), (4, 2)])
def test_a_small_round_on_a_long_link_is_one_message_and_one_request_for_each_peer_and_stage(
    nodes, stages, monkeypatch
):
    run = on_a_long_link(simulation((1,) * nodes, size=80 * 4096), 1 << 17)
    kind, peers = type(wire := run.engines[0].ctx.wire), []
    send = kind.send

    def counted(self, peer, *message):
        peers.extend([peer] * (self is wire))
        return send(self, peer, *message)

    monkeypatch.setattr(kind, "send", counted)
    train(run, range(5))
    assert run.engines[0].rounds.flying[0].poll_interval > 0
    run.drain()
    assert sorted(peers) == sorted([*range(1, nodes)] * 2 * stages * 5)


def with_samples(run: Simulation, samples: Sequence[int]) -> Simulation:
    for engine in run.engines:
        engine.samples_of = samples.__getitem__
    return run


def test_machines_count_by_the_root_of_their_samples_and_the_gain_by_their_worth() -> None:
    """One of nine and three of one are worth 4 / 3; every node's step is the same here."""
    method = Sparse(gain=2, lead=0, drift=0, kept=1, turns=1).fitted("AdamW")
    moves = []
    for samples in ((5, 5, 5, 5), (9, 1, 1, 1)):
        run = with_samples(simulation([1] * 4, timing="blocking", method=method), samples)
        run.step()
        before, due = shared(run).copy(), np.arange(SIZE) % 4096 < 4
        # Each node moves one value of its own in every block, so that nothing is left unsent.
        run.train(lambda node, x: np.float32(-64) * (np.arange(x.size) % 4096 == node), sgd)
        moves.append((shared(run) - before)[due].reshape(-1, 4).mean(axis=0))
        np.testing.assert_allclose(run.nodes(), [shared(run)] * 4, atol=0.01)
    np.testing.assert_allclose(moves[0], 2 / 4, rtol=0.01)
    np.testing.assert_allclose(moves[1] / moves[0], 3**0.5 / np.array([1, 3, 3, 3]), rtol=0.02)


def test_sgd_on_the_largest_machine_steps_no_further_than_alone() -> None:
    method = Sparse().fitted("SGD").with_momentum(0.9)
    for samples in ([4, 1], [64, *[2] * 15]):
        context = Context().with_samples(samples, 0)
        state = method.observe(method.start(len(samples), 1, 0), 0, context)
        scale, lead = method.step_factors(state, 1000)
        rate = scale * len(samples) * samples[0] / sum(samples)  # Its gradient has been weighted.
        assert rate <= 1 + 1e-9
        assert rate * (1 + 2 * lead) <= 3 + 1e-9
        assert 1 < method.message_factor_in(state) <= 1.15 * len(samples) / method.gain_in(state)


@pytest.mark.extended
@pytest.mark.parametrize("sizes", [(1, 1), (2, 1, 1)])
def test_unequal_samples_keep_one_model_and_an_exact_resume(sizes: Sequence[int]) -> None:
    samples = [8, 2, 3, 2][: sum(sizes)]
    run, resumed = (with_samples(simulation(sizes, order=order), samples) for order in (0, 5))
    train(run, range(7))
    resumed.fill(run.nodes())
    for old, new in zip(run.engines, resumed.engines, strict=True):
        set_state(new, checked(plain_state(old), new))
    equal = simulation(sizes)
    train(equal, range(14))
    for one in (run, resumed):
        train(one, range(7, 14))
    assert np.array_equal(shared(run), shared(resumed))
    assert not np.array_equal(shared(run), shared(equal))
