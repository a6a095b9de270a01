"""Whole rounds of the all-reduce on simulated ranks: what is exact, summed up, and shared."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest

from gossip_hvd.allreduce.error_check import ErrorCheck, Verdict
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.saving.state import checked, plain_state, set_state
from gossip_hvd.methods import RotatedAllReduce, RoundedAllReduce, Schedule
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

SHAPES = (3,), (60, 50), (700,), (), (4, 8), (1, 900), (70, 90)
MATRICES, EXACT = (1, 6), (0, 2, 3, 4, 5)
LAYOUT = Layout.blocks(
    [Field(f"p{i}", "float32", int(np.prod(s)), 4, shape=s) for i, s in enumerate(SHAPES)]
)
CLUSTER = Cluster(((0, 1), (2,), (3, 4, 5)))
FOUR_BITS, FIVE_LEVELS = RoundedAllReduce(4), RoundedAllReduce(levels=5)
QUANTIZED = FOUR_BITS, FIVE_LEVELS, RotatedAllReduce()


def place(field):
    start = LAYOUT.offsets[field] // 4
    return slice(start, start + LAYOUT.fields[field].size)


def gradients(seed=0):
    rows, random = np.zeros((3, LAYOUT.nbytes // 4), np.float32), np.random.default_rng(seed)
    for field in range(len(SHAPES)):
        rows[:, place(field)] = random.normal(size=rows[:, place(field)].shape)
    return rows


def averaged(simulation, rows):
    simulation.train(lambda node, _: rows[node], lambda _: None)
    means = {simulation.values(rank, GRADIENTS).tobytes() for rank in range(CLUSTER.size)}
    assert len(means) == 1
    return np.frombuffer(means.pop(), np.float32)


def is_exact(mean, rows):
    exact = rows.mean(axis=0, dtype=np.float64).astype(np.float32)
    return [np.array_equal(mean[place(i)], exact[place(i)]) for i in range(len(SHAPES))]


@pytest.mark.parametrize("timing", ["blocking", "backward"])
@pytest.mark.parametrize("method", QUANTIZED, ids=str)
def test_vectors_and_small_tensors_are_averaged_exactly_whatever_their_range(method, timing):
    rows = gradients()
    rows[:, place(0)] *= np.float32([1e36, 1, 1e-38])
    rows[:, place(3)] *= np.float32(1e-40)
    mean = averaged(Simulation(CLUSTER, method, LAYOUT, timing=timing), rows)
    assert is_exact(mean, rows) == [i in EXACT for i in range(len(SHAPES))]
    fast = VectorSimulation(CLUSTER, method, LAYOUT)
    fast.train(lambda _: rows, lambda _: None)
    assert fast.values(GRADIENTS)[0].tobytes() == mean.tobytes()


def test_a_phase_of_a_schedule_is_the_same_all_reduce():
    phases = Simulation(CLUSTER, Schedule({0: FOUR_BITS, 5: "crossover"}), LAYOUT)
    alone = Simulation(CLUSTER, FOUR_BITS, LAYOUT)
    assert averaged(phases, gradients()).tobytes() == averaged(alone, gradients()).tobytes()
    assert phases.engines[0].ctx.all_reducer.stages is not None


@pytest.mark.parametrize("timing", ["blocking", "backward"])
@pytest.mark.parametrize("factor", [1e-20, 1e12])
def test_one_matrix_out_of_range_on_one_node_makes_the_step_exact(timing, factor):
    simulation, rows = Simulation(CLUSTER, FIVE_LEVELS, LAYOUT, timing=timing), gradients()
    averaged(simulation, rows)
    rows[2, place(6)] *= np.float32(factor)
    assert all(is_exact(averaged(simulation, rows), rows))
    assert {engine.ctx.rms.rounds for engine in simulation.engines} == {1}
    # The ranks that hold other shards of a model may not repeat, and must still use the same tags.
    assert {engine.rounds.sequence for engine in simulation.engines} == {2}


def test_a_matrix_is_judged_as_a_whole_if_it_lies_in_several_shards():
    rows = gradients()
    rows[:, place(6)][:, :-100] *= np.float32(1e-20)
    assert not is_exact(averaged(Simulation(CLUSTER, FIVE_LEVELS, LAYOUT), rows), rows)[6]


@pytest.mark.parametrize("method", QUANTIZED, ids=str)
def test_error_and_noise_are_summed_up_for_each_tensor(method):
    simulation, rows = Simulation(CLUSTER, method, LAYOUT), gradients()
    for engine in simulation.engines:
        engine.rounds.error_check = ErrorCheck(is_on=True)
    with mock.patch.object(Verdict, "of", wraps=Verdict.of) as judge:
        mean, exact = averaged(simulation, rows), rows.mean(axis=0)
    assert judge.call_count == CLUSTER.size
    for field in MATRICES:
        values, sums = rows[:, place(field)], judge.call_args.args[0][field]
        assert sums[Sum.NONZERO] == 2 * values.shape[1]
        assert sums[Sum.NOISE] == pytest.approx(3 * values.var(axis=0).sum(), rel=0.1)
        assert sums[Sum.SQUARES] == pytest.approx(np.square(exact[place(field)]).sum(), rel=0.1)
        error = np.square((mean - exact)[place(field)]).sum()
        assert sums[Sum.ERROR] / 9 + sums[Sum.ERROR_OF_MEAN] == pytest.approx(error, rel=0.1)


def test_the_ranks_of_a_node_pass_on_the_means_still_encoded():
    layout = Layout.blocks([Field("w", "float32", 96_000, 4, shape=(300, 320))])
    simulation = Simulation(Cluster.grouped(8, 4), FIVE_LEVELS, layout)
    simulation.train(lambda node, _: np.full(96_000, node + 1.0), lambda _: None)
    shared = sum(engine.ctx.record.bytes_shared for engine in simulation.engines)
    assert shared == pytest.approx(2 * 3 * 96_000 * FIVE_LEVELS.bits_per_value / 8, rel=0.02)


@pytest.mark.parametrize("loading", [range(CLUSTER.size), [4]], ids=["all", "one"])
def test_a_rank_saves_its_shard_of_the_rms_and_gets_the_rest_from_its_node(loading):
    going_on, loaded = (Simulation(CLUSTER, FIVE_LEVELS, LAYOUT, timing="backward") for _ in "ab")
    for step in range(6):
        if step == 3:
            for engine in map(loaded.engines.__getitem__, loading):
                set_state(engine, checked(plain_state(engine), engine))
        rows = gradients(step)
        assert averaged(loaded, rows).tobytes() == averaged(going_on, rows).tobytes()
    saved = [plain_state(engine)["rms"]["squares"].nbytes for engine in loaded.engines]
    assert sum(saved) == len(CLUSTER.nodes) * LAYOUT.nbytes // 2
