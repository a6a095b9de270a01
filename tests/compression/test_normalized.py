"""Gradients in units of their running RMS, down to five levels: the format, and whole rounds."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import losses_training
import numpy as np
import pytest
import reference_normalized as reference
from repeats import repeats
from rows import COLUMNS, ROWS

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import FieldMemory
from gossip_hvd.buffer.mixing import dtype_of, mean, scattered
from gossip_hvd.compression import normalized
from gossip_hvd.compression.codec import CODECS, Side
from gossip_hvd.compression.five_levels import FiveLevels
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.errors import CheckpointError, ConfigError, PlanError
from gossip_hvd.methods import RoundedAllReduce, method_of
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.methods.registry import method_in
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

FOUR_BITS, FIVE_LEVELS = RoundedAllReduce(4, normalize=True), RoundedAllReduce(levels=5)
BOTH = pytest.mark.parametrize("method", [FOUR_BITS, FIVE_LEVELS], ids=str)

UNEVEN, EVEN = Cluster(((0, 1), (2,), (3, 4, 5))), Cluster.grouped(6, 2)
SIZE = 3 << 13
RAW = np.resize([100.0] + [1.0] * 15, SIZE)


def layout_of(dtype="float32"):
    return Layout.blocks(
        [Field(f"p{i}", dtype, SIZE // 3, dtype_of(dtype).itemsize) for i in range(3)]
    )


def gradients(step, sizes=RAW):
    return np.random.default_rng(step).normal(size=(3, SIZE)) * sizes


def train(simulation, steps, sizes=RAW):
    """Return the last mean."""
    for rows in (gradients(step, sizes) for step in steps):
        if isinstance(simulation, VectorSimulation):
            simulation.train(lambda _, rows=rows: rows, lambda _: None)
        else:
            simulation.train(lambda node, _, rows=rows: rows[node], lambda _: None)
    if isinstance(simulation, VectorSimulation):
        return simulation.values(GRADIENTS)[0].astype(float)
    means = [simulation.values(rank, GRADIENTS) for rank in range(simulation.cluster.size)]
    assert len({one.tobytes() for one in means}) == 1
    return means[0].astype(float)


def error(simulation, step, sizes=RAW, of=slice(None)):
    """Return the squared error of one more step over the variance of its mean, value by value."""
    difference = train(simulation, [step], sizes) - gradients(step, sizes).mean(axis=0)
    return 3 * np.mean((difference[of] / sizes[of]) ** 2)


def test_five_levels_keep_zeros_spikes_and_the_length():
    x = np.random.default_rng(0).normal(size=(3000, 16)).astype(np.float32)
    x[0, 1:], x[1, 0], x[2], x[3, :2] = 0, 1e6, 0, (np.nan, 0)
    found = FiveLevels().quantized(x.ravel(), 0).reshape(x.shape)
    assert not found[x == 0].any()
    np.testing.assert_allclose(found[:2, 0], x[:2, 0], rtol=0.17)
    assert np.isnan(found[3, 2:]).all()
    x, found = x[4:], found[4:]
    assert np.sum(found * x) / np.sum(x * x) == pytest.approx(1, abs=0.01)
    assert np.mean((found - x) ** 2) < 0.08
    assert max(len(np.unique(block)) for block in found) == 5


@pytest.mark.parametrize("name", ["normalized4", "normalized7", "five_levels"])
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_the_fused_loops_have_the_bits_of_numpy(name, nodes):
    """Tensors end inside blocks, some blocks are not finite, and some have no history."""
    sizes, codec, random = (5, 9000, 0, 128, 259, 9010), CODECS[name], np.random.default_rng(nodes)
    layout = Layout.blocks([Field(f"p{i}", "float32", size, 4) for i, size in enumerate(sizes)])
    memory, whole, size = FieldMemory(layout), (GRADIENTS, 0, layout.nbytes), layout.nbytes // 4
    memory.fields[GRADIENTS] = [np.zeros(4 * size, np.uint8) for size in sizes]
    tensors = scattered(*memory.float32_places(*whole))
    rows = (random.normal(size=(nodes, size)) * 10 ** np.linspace(-46, 37, size)).astype(np.float32)
    rows[0, 9500], rows[-1, 9900], rows[:, 10_000:10_040] = np.nan, -np.inf, 0
    for row in rows[::-1]:  # This clears the padding, and leaves the first row in the tensors.
        memory.write(*whole, row.view(np.uint8))
        memory.read(*whole, row.view(np.uint8))
    squares = reference.stored_squares(random.lognormal(0, 4, size))
    squares[8000:9600], squares[11_008:12_000] = 0, normalized.EMPTY
    side = Side(2**32 - 700, 640, squares=squares)

    def learnt(message, period):
        codec.learn(message, side._replace(squares=(copy := squares.copy())), period)
        assert (copy != squares).any()
        return copy

    *received, found = np.zeros((nodes, codec.nbytes(size)), np.uint8)
    for row, message in zip(rows[1:], received, strict=True):
        codec.encode(row, message, side._replace(key=1))
    codec.encode_mean(tensors, received, found, side)
    codec.decode_into(found, tensors, side)
    memory.read(*whole, decoded := np.empty(layout.nbytes, np.uint8))
    updates = [learnt(found, period) for period in (1, 3)]

    with np.errstate(invalid="ignore"):
        mean([rows[0], *(reference.decode(codec, one, side) for one in received)], rows[0])
    np.testing.assert_array_equal(found, reference.encode(codec, rows[0], side))
    np.testing.assert_array_equal(decoded.view(np.float32), reference.decode(codec, found, side))
    np.testing.assert_array_equal(
        updates, [reference.learnt(codec, found, side, n) for n in (1, 3)]
    )


@BOTH
@pytest.mark.parametrize(
    ("dtype", "timing"), [("float32", "backward"), ("bfloat16", "atc"), ("float64", "atc")]
)
def test_ranks_and_the_simulation_have_the_same_bits(method, dtype, timing):
    made = UNEVEN, method, layout_of(dtype)
    ranks, vector = Simulation(*made, timing=timing), VectorSimulation(*made)
    np.testing.assert_array_equal(train(ranks, range(19)), train(vector, range(19)))


@pytest.mark.parametrize(("method", "bound"), [(FOUR_BITS, 0.1), (FIVE_LEVELS, 0.2)], ids=str)
def test_small_values_are_as_accurate_as_large_ones_whatever_came_before(method, bound):
    plain = VectorSimulation(EVEN, RoundedAllReduce(4), layout_of())
    assert error(plain, 0) > 5
    simulation = VectorSimulation(EVEN, method, layout_of())
    is_late = (np.arange(SIZE) < SIZE // 3) | (np.arange(SIZE) % 16 == 5)
    assert not train(simulation, range(40), RAW * ~is_late)[is_late].any()
    assert error(simulation, 40, RAW * ~is_late, of=~is_late) < bound

    # Late first gradients arrive at once: those of a whole tensor, and of single values.
    is_first = is_late & (np.arange(SIZE) >= SIZE // 3) | (RAW > 1) & is_late
    assert error(simulation, 41, of=is_first) < bound
    train(simulation, range(42, 120))
    assert error(simulation, 120) < bound

    train(simulation, [121], RAW * np.inf)
    assert error(simulation, 122) < bound

    # So does a spike, which costs the steps after it a small part of what normalizing gains.
    assert error(simulation, 123, 1e5 * RAW) < bound
    assert error(simulation, 124) < 1


def test_values_that_are_small_by_chance_in_the_first_mean_cause_no_error_later():
    simulation, even = VectorSimulation(EVEN, FOUR_BITS, layout_of()), np.ones(SIZE)
    first, *later = (error(simulation, step, even) for step in range(4))
    assert max(later) < 3 * first


def test_rare_rows_are_quantized_about_as_well_as_without_it():
    def mean_error(method):
        simulation, random = VectorSimulation(EVEN, method, layout_of()), np.random.default_rng(0)
        used = [(random.random(SIZE // 8) < 0.05).repeat(8) for _ in range(40)]
        return np.mean(
            [error(simulation, step, 1.0 * one, of=one) for step, one in enumerate(used)]
        )

    assert mean_error(FOUR_BITS) < 1.5 * mean_error(RoundedAllReduce(4))


@BOTH
def test_a_resumed_job_has_the_same_bits(method):
    old, new = (Simulation(UNEVEN, method, layout_of()) for _ in range(2))
    train(old, range(17))
    for was, now in zip(old.engines, new.engines, strict=True):
        set_state(now, checked(plain_state(was), now))
    np.testing.assert_array_equal(train(new, range(17, 20)), train(old, range(17, 20)))
    assert plain_state(old.engines[2])["rms"]["squares"].nbytes == 2 * SIZE


def test_all_ranks_may_load_the_state_of_rank_0_and_other_mixtures_are_an_error():
    simulation = Simulation(UNEVEN, FIVE_LEVELS, layout_of())
    train(simulation, range(10))
    older = plain_state(simulation.engines[0])
    for engine in simulation.engines:
        set_state(engine, checked(older, engine))
    assert error(simulation, 10, of=slice(SIZE // 2)) < 0.3
    engine = simulation.engines[2]
    set_state(engine, checked(plain_state(engine) | {"rms": older["rms"]}, engine))
    with pytest.raises(PlanError, match="differ in the running RMS"):
        train(simulation, [11])


@pytest.mark.parametrize("damage", [{"spans": [[0, SIZE + 1]]}, {"spans": [3]}, {"squares": None}])
def test_a_damaged_state_is_refused(damage):
    simulation = Simulation(EVEN, FIVE_LEVELS, layout_of())
    train(simulation, [0])
    plain = plain_state(engine := simulation.engines[0])
    with pytest.raises(CheckpointError, match="rms"):
        checked(plain | {"rms": plain["rms"] | damage}, engine)


def test_it_lasts_between_normalized_codecs_and_is_freed_by_other_methods():
    simulation = Simulation(UNEVEN, RoundedAllReduce(), layout_of())

    def change_to(method):
        for engine in simulation.engines:
            engine.rounds.retime(method, "blocking", None)

    train(simulation, [0])
    change_to(FOUR_BITS)
    train(simulation, range(1, 14))
    simulation.average()
    change_to(FIVE_LEVELS)
    assert error(simulation, 14) < 0.3
    change_to(method_of("allreduce"))
    train(simulation, [15])
    assert "rms" not in plain_state(simulation.engines[0])
    change_to(FIVE_LEVELS)
    train(simulation, range(16, 28))
    assert error(simulation, 28) < 0.3


def test_it_survives_lost_and_joining_nodes(monkeypatch):
    """Ranks that differed in it would raise an error, and their weights are compared."""
    row = replace(ROWS["rounded_allreduce"], method=FIVE_LEVELS)
    layout = Layout.blocks([Field("p", "float32", COLUMNS, 4)])  # float64 is not normalized
    monkeypatch.setattr(losses_training, "LAYOUT", layout)
    monkeypatch.setitem(losses_training.ROWS, "five levels", row)
    share, kept = losses_training.RecordingNodes._share_running_rms, []

    def recorded(nodes):
        yield from share(nodes)
        if nodes.engine.number > 2 and not nodes.engine.alone:
            kept.append(nodes.engine.ctx.rms.saved().squares.any())

    monkeypatch.setattr(losses_training.RecordingNodes, "_share_running_rms", recorded)
    cases = product(("atc", "backward"), range(repeats(8)))
    ends = [losses_training.run("five levels", timing, seed) for timing, seed in cases]
    assert any("joined" in end for end in ends)
    assert kept
    assert all(kept)


def test_default_options_are_stored_and_shown_as_before():
    assert (RoundedAllReduce().options(), str(RoundedAllReduce())) == (
        {"bits": 7},
        "RoundedAllReduce(bits=7)",
    )
    assert [method_in(str(one)) for one in (FOUR_BITS, FIVE_LEVELS)] == [FOUR_BITS, FIVE_LEVELS]
    bits = [one.bits_per_value for one in (RoundedAllReduce(), FOUR_BITS, FIVE_LEVELS)]
    assert bits == pytest.approx([7.5, 4.5, 17 / 6], abs=0.002)


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("quantized_allreduce", {"levels": 4}, "expected 5"),
        ("quantized_allreduce", {"levels": 5, "bits": 4}, "give one of them"),
        ("quantized_allreduce", {"normalize": "yes"}, "True or False"),
        ("rotated_allreduce", {"normalize": True}, "cannot normalize"),
        ("rotated_allreduce", {"levels": 5}, "cannot normalize"),
        ("schedule", {"phases": {0: FIVE_LEVELS, 5: "crossover"}}, "cannot be a part"),
    ],
)
def test_options_that_would_be_ignored_are_refused(name, options, words):
    with pytest.raises(ConfigError, match=words):
        method_of(name, **options).start(4, 1, 0)
