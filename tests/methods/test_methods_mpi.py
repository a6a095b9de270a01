"""Every method of ``rows.py`` on MPI: real ranks have the same bits as the simulator."""

from __future__ import annotations

from importlib.util import find_spec

import numpy as np
import pytest
from rank import Rank
from ranks import Job, on_ranks
from repeats import soak_only
from rows import (
    LAYOUT,
    OPTIMIZERS,
    ROWS,
    SEED,
    SLOTS,
    Quadratic,
    Row,
    cases_on,
    losses_at,
    rate_at,
    train,
)

from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import ThreadProgress, drive
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.job import session
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.simulate import Simulation
from gossip_hvd.topology.nodes import Cluster
from gossip_hvd.transport import Wire

pytestmark = pytest.mark.skipif(find_spec("torch") is None, reason="starts ranks with PyTorch")

STEPS = 6
"""The number of steps: more than every period, and enough for schedules that change at step 4."""


class OneRank:
    """This rank's engine with MPI. It trains in the same way as ``Simulation.train``."""

    def __init__(self, cluster: Cluster, rank: int, wire: Wire, row: Row, timing: str) -> None:
        shape = LAYOUT.nbytes
        memory = PlainMemory((slot, np.zeros(shape, np.uint8)) for slot in (WEIGHTS, *SLOTS))
        self.row, self.node = row, cluster.node_of(rank)
        self.nodes = len(cluster.nodes)
        late = timing == "awc" and self.nodes > 1
        self.engine = Engine(
            RankContext(cluster, rank, LAYOUT, wire, memory),
            row.method.fitted(row.optimizer),
            seed=SEED,
            timing=timing,
            progress=ThreadProgress() if late else None,
        )
        self.values = {slot: memory[slot].view(np.float64) for slot in (WEIGHTS, *SLOTS)}
        self.values[WEIGHTS][...] = np.linspace(-1, 1, self.values[WEIGHTS].size)

    def train(self, task: Quadratic, t: int) -> None:
        engine, rate = self.engine, rate_at(t)
        self.values[GRADIENTS][...] = task.of(self.node, self.values[WEIGHTS])
        engine.learn(rate)
        engine.loss = losses_at(t, self.nodes)[self.node]
        drive(engine.reduced() or iter(()))
        engine.before_step()
        OPTIMIZERS[self.row.optimizer](rate)(self.values)
        drive(engine.after_step())


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1")
@pytest.mark.slow
@on_ranks(
    [
        *(Job(ranks) for ranks in (1, 2, 3, *soak_only(4))),
        Job(4, "auto", 2),
        Job(5, "auto", 2),
    ]
)
def test_every_method_gives_the_same_bits_on_mpi_and_on_the_simulated_wire(me: Rank) -> None:
    cluster = Cluster(tuple(tuple(ranks) for ranks in me.nodes))
    nodes, wire = len(cluster.nodes), session.current().world.wire()
    ran = cases_on(nodes, turn=me.size)
    assert {ROWS[name].method.name for name, _ in ran} == {r.method.name for r in ROWS.values()}
    task, real = Quadratic.draw(nodes, 1.0), []
    for name, timing in ran:
        mine = OneRank(cluster, me.rank, wire, ROWS[name], timing)
        seen = []
        for t in range(STEPS):
            mine.train(task, t)
            seen.append({slot: values.tobytes() for slot, values in mine.values.items()})
        drive(mine.engine.drain())
        seen.append({slot: values.tobytes() for slot, values in mine.values.items()})
        state = mine.engine.state
        mine.engine.close()
        real.append(me.gather((seen, state)))
    for number in me.share(len(ran)):
        name, timing = ran[number]
        known = simulated(cluster, ROWS[name], task, timing)
        for rank, (values, end) in enumerate(real[number]):
            assert values == known[rank][0], (name, timing, rank)
            assert end == known[rank][1], (name, timing, rank)
    me.settle()


def simulated(
    cluster: Cluster, row: Row, task: Quadratic, timing: str
) -> list[tuple[object, object]]:
    """Train in one process; returns the bytes of each rank after every step, and its last state."""
    method = row.method.fitted(row.optimizer)
    sim = Simulation(cluster, method, LAYOUT, seed=SEED, slots=SLOTS, timing=timing)
    start = np.linspace(-1, 1, sim.values(0).size)
    sim.fill(np.tile(start, (len(cluster.nodes), 1)))
    seen: list[list[dict[str, bytes]]] = [[] for _ in sim.engines]

    def look() -> None:
        for rank, log in enumerate(seen):
            log.append({slot: sim.values(rank, slot).tobytes() for slot in (WEIGHTS, *SLOTS)})

    for t in range(STEPS):
        train(sim, row, task, t)
        look()
    sim.drain()
    look()
    return [(log, engine.state) for log, engine in zip(seen, sim.engines, strict=True)]
