"""The vectorised simulation gives the same bits as the engine, with every option.

``test_methods.py`` compares both for every method, timing and number of nodes.
"""

from __future__ import annotations

from itertools import cycle
from typing import Any

import numpy as np
import pytest
import reference
from rows import CASES, ROWS, STEPS, Quadratic, Row, dense, simulation, train_both, vectorised

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.flights.flight import Flight
from gossip_hvd.engine.progress import CallerProgress
from gossip_hvd.methods import SGP, Gossip, GossipGraD, LocalSGD, Method
from gossip_hvd.methods.contract import Arrival, Slots, State
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster


class Late(CallerProgress):
    """Reports every exchange as unfinished until the engine waits for it."""

    def arrived(self, flight: Flight) -> bool:
        super().arrived(flight)
        return False


LATEST = [(name, row.method.timings[-1], "bfloat16") for name, row in ROWS.items()]
AT_ONCE = [(name, "atc", "float16") for name in ("gossip star", "ceca", "sgp random push")]
NARROW = [(*case, wire) for case, wire in zip(CASES, cycle(WIDTHS), strict=False)]


@pytest.mark.extended
@pytest.mark.release(except_rows="crossover|_pga|_aga|gossipgrad")
@pytest.mark.slow
@pytest.mark.parametrize(("name", "timing", "wire"), LATEST + AT_ONCE + NARROW)
def test_rounded_and_late_values_are_those_of_the_engine(name: str, timing: str, wire: str) -> None:
    row = ROWS[name]
    stale = timing == "awc"
    n, options = 3 + row.even, {"wire_dtype": wire, "staleness": 2 * stale}
    task, start = Quadratic.draw(n, 1.0), np.random.default_rng(3).normal(size=(n, 1))
    sim = simulation(row, n, timing, start=start, **options)
    for engine in sim.engines:
        engine.rounds.progress = Late()
    fast = vectorised(sim, row, timing, **options)
    for t in range(STEPS):
        train_both(sim, fast, row, task, t)
    sim.drain()
    fast.drain()
    np.testing.assert_array_equal(fast.values(), sim.nodes())
    bytes_of = [engine.ctx.record.bytes_sent for engine in sim.engines]
    sent = [sum(bytes_of[rank] for rank in ranks) for ranks in sim.cluster.nodes]
    assert fast.sent.tolist() == sent


class ByNorm(Gossip):
    """A method that divides each cell by its norm."""

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        super().apply(state, arrival, slots)
        slots[WEIGHTS][...] /= np.linalg.norm(slots[WEIGHTS])


class ByPeer(Gossip):
    """A method that adds the number of the peer."""

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        super().apply(state, arrival, slots)
        slots[WEIGHTS][...] += arrival.peers[0]


class ByMessage(Gossip):
    """A method that sends the difference of each value and the cell's mean."""

    def message(self, state: State, number: int, slot: str, unit: int, slots: Slots) -> Any:
        return slots[WEIGHTS] - slots[WEIGHTS].mean()


class ByOwner(LocalSGD):
    """A method in which a node adds its own number to the means that it computes."""

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        super().apply(state, arrival, slots)
        if arrival.stage.rule == "mean":
            slots[WEIGHTS][...] += min({0, 1, 2, 3, 4} - {*arrival.peers})


@pytest.mark.extended
@pytest.mark.parametrize("method", [ByNorm(), ByPeer(), ByMessage(), ByOwner(period=2)], ids=repr)
@pytest.mark.parametrize("timing", ["atc", "awc"])
def test_a_method_that_cannot_mix_many_nodes_at_once_is_correct_and_named(
    method: Method, timing: str, caplog: pytest.LogCaptureFixture
) -> None:
    row, task = Row(method, dense(reference.Dense)), Quadratic.draw(5, 1.0)
    sim = simulation(row, 5, timing, start=np.random.default_rng(3).normal(size=(5, 1)))
    fast = vectorised(sim, row, timing)
    for t in range(STEPS):
        train_both(sim, fast, row, task, t)
    (record,) = caplog.records
    assert type(method).__name__ in record.getMessage()
    assert "each node is mixed alone" in record.getMessage()


@pytest.mark.parametrize(
    ("method", "wire"),
    [
        (Gossip("ring"), None),
        (SGP("random_push"), "int6"),
        (LocalSGD(period=2), None),
        (GossipGraD(), "int4"),
    ],
    ids=repr,
)
def test_large_models_are_mixed_in_pieces_and_send_as_many_bytes(
    method: Method, wire: str | None
) -> None:
    fields = [Field(f"p{i}", "float32", size, 4) for i, size in enumerate((70_000, 30, 9_000))]
    cluster, layout = Cluster.grouped(8, 1), Layout.equal(fields, 2)
    sim = Simulation(cluster, method, layout, wire_dtype=wire)
    fast = VectorSimulation(cluster, method, layout, wire_dtype=wire)
    start = np.random.default_rng(1).normal(size=fast.values().shape)
    sim.fill(start.astype(np.float32))
    fast.values()[...] = start
    for _ in range(2):
        sim.train(lambda node, weights: weights, lambda slots: None)
        fast.train(lambda weights: weights, lambda slots: None)
    np.testing.assert_array_equal(fast.values(), sim.nodes())
    sent = [engine.ctx.record.bytes_sent for engine in sim.engines]
    assert fast.sent.tolist() == sent
    sim.average()
    fast.average()
    np.testing.assert_array_equal(fast.values(), sim.nodes())
