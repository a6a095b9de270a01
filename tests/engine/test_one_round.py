"""How chunks pass through a round: from stage to stage, to the node, and by which arithmetic."""

from __future__ import annotations

from itertools import zip_longest

import numpy as np
import pytest

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.methods import Crossover, GossipPGA, method_of
from gossip_hvd.methods.plan import GRADIENTS, Round, exact_mean
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster

LAYOUT = Layout.blocks([Field(f"p{i}", "float32", 20_000, 4, f"b{i}") for i in range(12)])
FLAT = Cluster.grouped(9, 3)
SITES = Cluster.grouped(9, 1).in_sites(FLAT.nodes)
ROWS = np.random.default_rng(0).normal(size=(3, LAYOUT.nbytes // 4)).astype(np.float32)


def after_backward(cluster, name, timing="backward", polls=300):
    sim = Simulation(cluster, method_of(name), LAYOUT, timing=timing)
    sim.fill(ROWS, GRADIENTS)
    for _ in zip_longest(*(backward.run(lambda _: None) for backward in sim._backwards)):
        pass
    for engine in sim.engines * polls:
        engine.poll()
    return sim


def reduce(sim):
    sim.run([engine.reduced() for engine in sim.engines])
    assert sim.board.idle()
    return [sim.values(rank, GRADIENTS).tobytes() for rank in range(sim.cluster.size)]


@pytest.mark.parametrize("name", ["allreduce", "rotated_allreduce"])
def test_a_node_of_several_machines_gathers_a_mean_during_backward(name):
    sites, flat = after_backward(SITES, name), after_backward(FLAT, name)
    shared = [sum(e.ctx.record.bytes_shared for e in sim.engines) for sim in (sites, flat)]
    if name == "allreduce":
        assert shared == [3 * 2 * LAYOUT.nbytes, 0]
    else:  # Every node passes its means on in three bits, before they are decoded.
        assert shared == pytest.approx([3 * 2 * LAYOUT.nbytes * 3.125 / 32] * 2, rel=0.02)
    assert sites.nodes(GRADIENTS).tobytes() == ROWS.tobytes(), "nothing changes before it lands"
    assert reduce(sites) == reduce(flat) == reduce(after_backward(FLAT, name, "blocking", 0))


@pytest.mark.parametrize("polls", [0, 300])
@pytest.mark.parametrize("cluster", [FLAT, SITES], ids=["flat", "sites"])
def test_a_mean_is_repeated_if_one_rank_has_changed_its_gradients(cluster, polls):
    sim = after_backward(cluster, "allreduce", polls=polls)
    sim.fill(2 * ROWS, GRADIENTS)
    sim._backwards[4].intact = False
    expected = (2 * ROWS).mean(axis=0, dtype=np.float64).astype(np.float32)
    assert set(reduce(sim)) == {expected.tobytes()}


@pytest.mark.parametrize("cluster", [FLAT, SITES], ids=["flat", "sites"])
def test_a_mean_whose_backward_has_raised_changes_nothing(cluster):
    sim = after_backward(cluster, "allreduce", polls=3)
    sim.drain()
    assert sim.board.idle()
    for rank in range(cluster.size):
        assert sim.values(rank, GRADIENTS).tobytes() == ROWS[cluster.node_of(rank)].tobytes()


def test_the_stages_of_a_blocking_mean_overlap_without_a_second_buffer():
    sim = after_backward(Cluster.grouped(3, 1), "allreduce", "blocking", 0)
    reduce(sim)
    orders = [[(e.what, e.stage) for e in one.ctx.record.events] for one in sim.engines]
    assert any(("mixed", 0) in order[order.index(("send", 1)) :] for order in orders)
    assert all(one.ctx.all_reducer.stages.nbytes < 0.7 * LAYOUT.nbytes for one in sim.engines)


def test_only_a_round_that_returns_each_mean_to_its_senders_is_a_mean():
    there, back = exact_mean(0, 1, 3).stages
    assert Round(0, (there, back)).is_mean
    assert not Round(0, (there, exact_mean(0, 1, 4).stages[1])).is_mean
    assert not Round(0, (there,)).is_mean


class Logged(Crossover):
    def apply(self, state, arrival, slots):
        super().apply(state, arrival, slots)


class Declared(Logged):
    standard_mixing = True


class Clamps:
    def apply(self, state, arrival, slots):
        super().apply(state, arrival, slots)
        np.maximum(slots["weights"], 0, out=slots["weights"])


class Clamped(Clamps, Declared):
    pass


@pytest.mark.parametrize(
    ("method", "fast"),
    [(Crossover(), True), (Logged(), False), (Declared(), True), (Clamped(), False)],
)
def test_a_declaration_holds_until_a_subclass_brings_other_arithmetic(method, fast):
    for one in (method, GossipPGA(method)):
        assert (one.standard_mixing, one.linear) == (fast, fast)
    sim = Simulation.of_vector(2, method, timing="backward")
    sim.fill([[-8], [2]])
    sim.train(lambda node, weights: weights, lambda arrays: None)
    assert sim.engines[0].backward == fast
    assert sim.nodes()[:, 0].tolist() == [0 if isinstance(method, Clamps) else -3] * 2
