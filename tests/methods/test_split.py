"""``split_allreduce``: a late mean of gradients, and a timely part in a few directions."""

from __future__ import annotations

import logging
import math
from typing import Any

import numpy as np
import pytest
from rows import SIZES, SLOTS, cluster_of, sgd
from test_saved import resumed

from gossip_hvd import seeded_random
from gossip_hvd.auto.step_times.step_time import SPLITTING
from gossip_hvd.buffer.calm import RARE, Calm
from gossip_hvd.buffer.directions import FLOOR, MU
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.buffer.split import AGREEMENT, Split
from gossip_hvd.costs import Job, Speeds, Study
from gossip_hvd.engine.loop_checks import BLOCKED
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.methods import AllReduce, RoundedAllReduce, Schedule, SplitAllReduce
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.methods.recipes import take_recipe
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.tools.simulation.clock import Clock
from gossip_hvd.transport.simulated import HARMLESS, Faults

SHAPES = ((48, 64), (32,), (64, 8, 3, 2), (4, 8))
WIDE, CONVOLUTION = slice(0, 3072), slice(3104, 6176)
SIZE = sum(map(math.prod, SHAPES))
METHOD = SplitAllReduce(bits=8, directions=4, warm_up=2)
ROUNDING = 0.1
"""The most that a few roundings to 8 bits add to a value of ``gradients``."""


def layout_of(dtype: str = "float32", shapes: Any = SHAPES) -> Layout:
    size = dtype_of(dtype).itemsize
    fields = [Field(f"p{i}", dtype, math.prod(s), size, shape=s) for i, s in enumerate(shapes)]
    return Layout.blocks(fields)


def job(n: int = 3, method: Any = METHOD, dtype: str = "float32", **options: Any) -> Simulation:
    made = cluster_of(SIZES[n]), method, layout_of(dtype)
    sim = Simulation(*made, slots=SLOTS, **{"timing": "awc", **options})
    sim.board.slowest = sim.board.slowest if "order" in options else 1
    return sim


def gradients(t: int, n: int = 3) -> Any:
    return np.random.default_rng(t).uniform(-1, 1, (n, SIZE))


def given(sim: Simulation, G: Any, *, step: bool = True) -> Any:
    """One round; returns the gradient that all ranks then have."""
    for rank in range(sim.cluster.size):
        sim.values(rank, GRADIENTS)[...] = G[sim.cluster.node_of(rank)]
    sim.run([steps for engine in sim.engines if (steps := engine.reduced())])
    for engine in sim.engines if step else ():
        engine.before_step()
    sim.run([engine.after_step() for engine in sim.engines])
    first, *others = (sim.values(r, GRADIENTS).astype(float) for r in range(sim.cluster.size))
    for other in others:
        np.testing.assert_array_equal(other, first)
    return first


def overlapping(**options: Any) -> Simulation:
    sim = job(**options)
    for t in range(4):
        given(sim, gradients(t))
    assert all(engine.in_flight for engine in sim.engines)
    return sim


class Side:
    """The directions on one side, as the equations have them."""

    def __init__(self, length: int) -> None:
        self.floor = FLOOR * (seeded_random.words(0, 0, range(4), length) / 2.0**64 - 0.5)
        self.S = self.floor

    @property
    def basis(self) -> Any:
        q, r = np.linalg.qr(self.S.T)
        return (q * np.sign(np.diag(r))).T

    def learn(self, A: Any) -> None:
        X = self.basis @ A.T @ A
        self.S = MU * self.S + X / np.linalg.norm(X) + self.floor


def test_the_gradient_is_that_of_the_equation() -> None:
    """g = T + Ḡ′ − T′, with dense projectors; the means are exact here."""
    split = Split(layout_of(shapes=SHAPES[:1]), GRADIENTS, directions=4, warm_up=2)
    timely, late = np.zeros(split.timely_size, "f"), np.zeros(split.late_size, "f")
    left, right, pending = Side(48), Side(64), 0.0
    for t in range(8):
        G = gradients(t)[0, WIDE].reshape(48, 64)
        U, V = left.basis, right.basis
        rest = (np.eye(48) - U.T @ U) @ G @ (np.eye(64) - V.T @ V) * (t >= 2)
        expected, pending = G - rest + pending, rest
        left.learn(V @ G.T)
        right.learn(U @ G)

        found, before = G.astype("f").ravel(), late.copy()
        memory = PlainMemory({GRADIENTS: found.view(np.uint8)})
        split.take(memory, timely, late, stepped=True)
        split.give(memory, timely, before)
        if not split.calm.overlaps:
            split.complete(memory, late)
        np.testing.assert_allclose(found, expected.ravel(), atol=1e-4)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("n", "dtype"), [(2, "float64"), (3, "float16"), (4, "bfloat16"), (5, "float32")]
)
def test_ranks_and_the_vectorised_simulation_have_the_same_bits(n: int, dtype: str) -> None:
    sim = job(n, dtype=dtype, order=n, faults=Faults(n, dict.fromkeys(HARMLESS, 0.1)))
    fast = VectorSimulation(sim.cluster, METHOD, sim.layout, slots=SLOTS, timing="awc")
    for t in range(AGREEMENT + 1):
        fast.train(lambda _, t=t: gradients(t, n), lambda _: None)
        found = given(sim, gradients(t, n))
        np.testing.assert_array_equal(fast.values(GRADIENTS).astype(float), [found] * n)
    sim.drain()
    assert fast.sent.sum() == sum(engine.ctx.record.bytes_sent for engine in sim.engines)


def test_all_of_every_mean_arrives_once_and_most_of_it_one_step_late() -> None:
    sim = job()
    sent = [gradients(t) for t in range(4)] + [1e-6 * gradients(4)]
    found = [given(sim, G) for G in sent]
    means = [G.mean(axis=0) for G in sent]
    np.testing.assert_allclose(found[:2], means[:2], atol=ROUNDING)
    np.testing.assert_allclose(sum(found), sum(means), atol=ROUNDING)
    assert np.corrcoef(found[3][WIDE], means[2][WIDE])[0, 1] > 0.7
    np.testing.assert_allclose(found[3][-32:], means[3][-32:], atol=ROUNDING)  # a small tensor


@pytest.mark.extended
def test_directions_of_high_curvature_stay_stable() -> None:
    """γλ = 1 in three rows is too much for any delay, and no more than all-reduce bears."""
    curvature = np.full(SIZE, 0.02)
    curvature[: 3 * 64] = 1.0

    def distance(method: Any, timing: str) -> float:
        sim = VectorSimulation(cluster_of(SIZES[3]), method, layout_of(), timing=timing)
        sim.values()[...] = gradients(0)[0]
        for _ in range(100):
            sim.train(lambda x: curvature * x, sgd(1.0, mu=0.9))
        return float(np.abs(sim.values()).max())

    assert distance(AllReduce(), "atc") < 0.01
    assert distance(SplitAllReduce(directions=4), "awc") < 0.05
    assert distance(SplitAllReduce(directions=1), "awc") > 1


def test_a_row_without_a_gradient_stays_zero() -> None:
    sim = job()
    for t in range(8):
        G = gradients(t)
        G[:, :64] *= t < 4  # a token that no longer occurs
        assert given(sim, G)[:64].any() == (t <= 4)


def test_a_value_whose_gradient_is_masked_stays_zero() -> None:
    sim, mask = job(), np.random.default_rng(0).random(SIZE) < 0.5
    sent = [mask * gradients(t) for t in range(5)] + [mask * 1e-6 * gradients(5)]
    sent[0][:, :9] = sent[1][:, :9] = sent[2][:, :9] = 0  # These have their first gradient late.
    found = np.array([given(sim, G) for G in sent])
    assert not found[:, ~mask].any()
    np.testing.assert_allclose(found.sum(axis=0), np.sum(sent, axis=(0, 1)) / 3, atol=ROUNDING)


def test_nodes_agree_again_on_directions_that_have_come_apart() -> None:
    sim = overlapping()
    sides = [
        engine.rounds.vectors.reducer.split.matrices[0].directions.left for engine in sim.engines
    ]
    sides[-1].memory[...] += 1e-3 * np.random.default_rng(0).normal(size=sides[-1].memory.shape)
    for t in range(4, AGREEMENT):
        assert not np.array_equal(sides[0].memory, sides[-1].memory)
        sim.train(lambda node, _, t=t: gradients(t)[node], lambda _: None)
    np.testing.assert_array_equal(sides[0].basis, sides[-1].basis)


@pytest.mark.parametrize(("period", "overlapped"), [(2, 1), (30, 29), (RARE + 5, 3 * RARE + 12)])
def test_a_loop_with_frequent_upsets_overlaps_until_the_first(period: int, overlapped: int) -> None:
    calm, found = Calm(warm_up=1, matrices=1), 0
    for t in range(3 * period):
        calm.count([True], stepped=t % period > 0, finite=True)
        found += calm.overlaps
    assert found == overlapped


@pytest.mark.extended
@pytest.mark.parametrize("how", ["no step", "not finite", "other weights", "on one node"])
def test_no_step_gets_the_late_part_of_a_gradient_that_was_dropped(how: str) -> None:
    sim, G = overlapping(), 1000 * gradients(4)
    G[1, 5] = np.inf if how == "not finite" else 0
    assert np.isfinite(given(sim, G, step=how != "no step")).all() != (how == "not finite")
    for engine in {"other weights": sim.engines, "on one node": sim.engines[-1:]}.get(how, ()):
        engine.replaced()
    np.testing.assert_allclose(given(sim, gradients(5)), gradients(5).mean(axis=0), atol=ROUNDING)
    for t in range(6, 12):
        assert np.abs(given(sim, gradients(t))).max() < 2
    assert sim.engines[0].in_flight


@pytest.mark.extended
def test_several_backward_passes_for_a_step_get_whole_means_and_a_warning(caplog: Any) -> None:
    sim = job(2)
    with caplog.at_level(logging.WARNING, "gossip_hvd"):
        for t in range(0, BLOCKED + 10, 2):
            first, second = gradients(t, 2), gradients(t + 1, 2)
            found = given(sim, given(sim, first, step=False) + second)
            np.testing.assert_allclose(found, (first + second).mean(axis=0), atol=ROUNDING)
    assert caplog.text.count("backward_passes_per_step") == 1


def test_a_matrix_that_is_trained_now_and_then_gets_its_whole_mean() -> None:
    sim, pending = job(), np.zeros(SIZE)
    for t in range(11):
        G = gradients(t)
        G[:, CONVOLUTION] *= t % 5 == 0
        pending += G.mean(axis=0) - given(sim, G)
        np.testing.assert_allclose(pending[CONVOLUTION], 0, atol=ROUNDING)
        assert sim.engines[0].in_flight == (t in (3, 4))
    np.testing.assert_allclose(pending, 0, atol=2 * ROUNDING)


@pytest.mark.extended
@pytest.mark.parametrize("steps", [0, 1, 4])
def test_neither_a_drain_nor_a_restart_changes_the_run(steps: int) -> None:
    whole, drained = job(), job(order=1)
    for t in range(steps):
        given(whole, gradients(t))
        given(drained, gradients(t))
        drained.drain()
    again = [resumed(sim, job) for sim in (whole, drained)]
    for t in range(steps, AGREEMENT + 1):
        expected = given(whole, gradients(t))
        for sim in (drained, *again):
            np.testing.assert_array_equal(given(sim, gradients(t)), expected)


@pytest.mark.parametrize(("before", "after"), [("awc", "awc"), ("awc", "atc"), ("atc", "awc")])
def test_the_state_of_rank_0_lets_all_go_on_without_the_late_part(before: str, after: str) -> None:
    old, new = job(timing=before), job(timing=after)
    for t in range(4):
        given(old, gradients(t))
        given(new, 1000 * gradients(t))
    new.run([engine.discard() for engine in new.engines])
    for engine in new.engines:
        set_state(engine, checked(plain_state(old.engines[0]), engine))
    np.testing.assert_allclose(given(new, gradients(4)), gradients(4).mean(axis=0), atol=ROUNDING)


@pytest.mark.parametrize("entry", ["common", "sent", "stepped"])
def test_a_damaged_state_is_refused(entry: str) -> None:
    engine = overlapping().engines[1]
    state = plain_state(engine)
    state["split"][entry] = state["split"][entry][1:]
    with pytest.raises(CheckpointError, match=entry):
        checked(state, engine)


def test_a_late_part_in_another_memory_format_is_left_out() -> None:
    old, new = overlapping(), job()
    state = plain_state(old.engines[0])
    assert checked(state, new.engines[0]).split
    state["split"]["axes"] = np.array([48, 64, 64, 3, 2, 8]).view(np.uint8)
    assert not checked(state, new.engines[0]).split


def test_where_it_cannot_overlap_it_is_the_rounded_mean() -> None:
    others = job(timing="atc"), job(method=Schedule({0: METHOD}))
    rounded = job(method=RoundedAllReduce(8), timing="atc")
    for t in range(4):
        expected = given(rounded, gradients(t))
        for sim in others:
            np.testing.assert_array_equal(given(sim, gradients(t)), expected)


def test_modelled_steps_hide_the_late_mean() -> None:
    costs, speeds = Job.of(nodes=4, ranks=2, nbytes=34_000_000, compute=1.0), Speeds.of_link(200e6)
    study, layout = Study(SplitAllReduce(), costs), layout_of(shapes=[(512, 512)])
    waits = {timing: study.predict(speeds, timing).waiting for timing in study.timings}
    waits["awc"] -= 8_500_000 / SPLITTING  # The clock counts no arithmetic of the method.
    assert 0 <= waits["awc"] < 0.2 * waits["atc"]
    for timing in study.timings:
        method, clock = SplitAllReduce(warm_up=1), Clock(costs, speeds)
        sim = VectorSimulation(cluster_of(SIZES[4]), method, layout, timing=timing, clock=clock)
        for _ in range(3):
            before = clock.now.max()
            sim.train(np.ones_like, lambda _: None)
        assert clock.now.max() - before - 1 == pytest.approx(waits[timing], abs=0.05)


def test_the_accurate_recipe_splits_under_awc_only() -> None:
    for timing, method in (("awc", "split"), ("atc", "rounded"), (None, "rounded")):
        assert take_recipe(None, {"recipe": "accurate", "timing": timing}) == f"{method}_allreduce"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"staleness": 1}, "always one step late"),
        ({"method": SplitAllReduce(directions=0)}, "directions is a whole number"),
        ({"method": SplitAllReduce(warm_up=1.5)}, "warm_up is a whole number"),
        ({"method": SplitAllReduce(warm_up="3"), "timing": "atc"}, "warm_up is a whole number"),
        ({"method": SplitAllReduce(bits=1)}, "from 2 to 8"),
    ],
)
def test_wrong_options_are_refused(options: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        job(**options)
