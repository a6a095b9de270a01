"""Simulates training in which nodes are lost and new nodes join, for every method.

    python tests/helpers/losses_training.py [--runs 1000] [--method gossip] [--seed 17]

Real engines run on the simulated wire. At any moment processes end, hosts fail without closing
their connections, connections between living ranks are reset, or new nodes start. All remaining
ranks must finish all steps, and must then have equal weights.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import numpy as np
from losses import RESETS, Job, all_agree
from rows import LAYOUT, OPTIMIZERS, ROWS, SEED, SLOTS, Quadratic, rate_at

from gossip_hvd.anywhere.elastic.engine import ElasticNodes
from gossip_hvd.anywhere.elastic.kept_state import KeepingNodes
from gossip_hvd.anywhere.elastic.view import View
from gossip_hvd.auto.ratio_tuner import RatioTuner
from gossip_hvd.auto.step_times.round_timer import RoundTimer
from gossip_hvd.auto.tuner import Tuner
from gossip_hvd.buffer.memory import Memory, PlainMemory
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.errors import NodeLostError
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.methods.recipes import AUTO
from gossip_hvd.tools.simulation.prediction import Backward
from gossip_hvd.topology.nodes import Cluster

STEPS = 8

NODE_CHANNEL = 1000

OFFSET = 1.0
"""Added to the weights of a new node. These weights must not count in the mean."""

FIXED_SIZE = ("ceca 1-port", "gossipgrad cube")
"""Rows whose options work only with some numbers of nodes."""

LASTING = {name: row for name, row in ROWS.items() if name not in FIXED_SIZE}
"""Rows that can lose nodes."""

NAMES = sorted({row.method.name for row in LASTING.values()})
"""Their methods."""


class RecordingNodes(ElasticNodes):
    """Records the weights before and after the mean with which a view begins."""

    records: dict[tuple[int, str, int], Any]

    def resynchronize(self) -> Steps:
        weights = self.engine.ctx.values.memory[WEIGHTS].view(LAYOUT.fields[0].dtype)  # type: ignore[index]
        self.records[self._view.number, "before", self.engine.ctx.rank] = weights.copy()
        self.records[self._view.number, "trained", self.engine.ctx.rank] = self._trained
        yield from super().resynchronize()
        self.records[self._view.number, "after", self.engine.ctx.rank] = weights.copy()


class Training(Job):
    """A job that trains a row of the table of methods.

    Attributes:
        left: the number of steps that each rank must still take; -1 when its program is over.
        gradients: of each step, by the first rank of the node: all its ranks have the same, as with
            Horovod.
    """

    def __init__(self, seed: int, cluster: Cluster, name: str, timing: str) -> None:
        super().__init__(seed, cluster)
        self.row, self.timing = ROWS[name], timing
        self.staleness = seed % 3 if timing == "awc" else 0
        self.task = Quadratic.draw(len(cluster.nodes), 1.0)
        self.records: dict[tuple[int, str, int], Any] = {}
        self.memories = {
            rank: PlainMemory((s, np.zeros(LAYOUT.nbytes, np.uint8)) for s in (WEIGHTS, *SLOTS))
            for rank in self.members
        }
        self.engines = {rank: self.engine(rank) for rank in self.members}
        self.programs = {rank: self.program(rank) for rank in self.members}
        self.left = dict.fromkeys(self.members, STEPS)
        self.gradients: dict[tuple[int, int], Any] = {}

    def start_node(self) -> tuple[int, ...]:
        """Start a new node with its own memory and engines."""
        node = super().start_node()
        for rank in node:
            self.memories[rank] = PlainMemory(
                (s, np.zeros(LAYOUT.nbytes, np.uint8)) for s in (WEIGHTS, *SLOTS)
            )
            self.engines[rank] = self.engine(rank)
            self.left[rank] = STEPS
        return node

    def copy_state(self, source: int, rank: int) -> None:
        """Copy the optimizer's history and all counters, but give the new rank other weights."""
        for slot in (WEIGHTS, *SLOTS):
            self.memories[rank][slot][...] = self.memories[source][slot]
        nodes = self.engines[source].membership
        self.memories[rank][WEIGHTS].view(LAYOUT.fields[0].dtype)[...] += (
            0 if nodes.steps_alike else OFFSET
        )
        self.engines[rank].membership.join_at(*nodes.counters)
        self.left[rank] = self.left[source]
        self.programs[rank] = self.program(rank, joins=True)

    def engine(self, rank: int) -> Engine:
        """Make the engine of one rank."""
        wires: list[Any] = []

        def take(view: View, memory: Memory) -> RankContext:
            for wire in wires:
                wire.close()
            wires[:] = [self.board.wire(rank, view.number + 1)]
            return RankContext(view.cluster, rank, LAYOUT, wires[0], memory)

        kind = KeepingNodes if self.row.method.surviving else RecordingNodes
        nodes = kind(self.members[rank], take, self.board.wire(rank, NODE_CHANNEL))
        nodes.records, method = self.records, self.row.method.fitted(self.row.optimizer)
        tuner = None
        if AUTO in method.options().values() and method.needs.shared:
            tuner = Tuner(ratio=RatioTuner(len), timer=RoundTimer(lambda: float(self.now)))
        return Engine(
            nodes.first_context(self.memories[rank]),
            method,
            seed=SEED,
            timing=self.timing,
            staleness=self.staleness,
            tuner=tuner,
            membership=nodes,
        )

    def program(self, rank: int, joins: bool = False) -> Iterator[Any]:
        """The training loop of one rank, as a user would write it."""
        engine, memory = self.engines[rank], self.memories[rank]
        slots = {name: memory[name].view(LAYOUT.fields[0].dtype) for name in memory}
        node = rank // self.node_size % len(self.cluster.nodes)
        # With clipping, predictions are wrong.
        backward = Backward(engine, slots, 2.0 if self.timing == "backward" else None)
        if joins:
            self.members[rank].must_wait()
            yield from engine.membership.guard(engine.membership.average_with_new_nodes())
        for t in range(STEPS - self.left[rank], STEPS):
            gradient = self.task.of(node, slots[WEIGHTS])
            slots[GRADIENTS][...] = self.gradients.setdefault((self.node_of(rank)[0], t), gradient)
            engine.learn(rate_at(t))
            engine.loss = (4.0 + node) / (1 + t)
            step = OPTIMIZERS[self.row.optimizer](rate_at(t))
            yield from backward.run(step)
            yield from engine.membership.guard(engine.reduced() or iter(()))
            backward.clip()
            engine.before_step()
            step(slots)
            yield from engine.membership.guard(engine.after_step())
            self.left[rank] -= 1
            yield from self.commit(rank)
        if not engine.method.needs.replicated:
            yield from engine.membership.guard(engine.average())
        self.left[rank] = -1

    def commit(self, rank: int) -> Iterator[Any]:
        """Commit, and wait for new nodes if this rank must."""
        member = self.members[rank]
        number = member.view.number
        member.commit()
        yield
        while member.must_wait():
            self.engines[rank].poll()
            yield
        if member.view.number > number:
            engine = self.engines[rank]
            yield from engine.membership.guard(engine.membership.average_with_new_nodes())

    def run_turn(self) -> None:
        """Let every rank do a small part of its program, in random order."""
        self.begin_turn()
        for rank in self.draw.sample(self.living, len(self.living)):
            if self.stopped.get(rank, 0) > self.now:
                continue
            member = self.members[rank]
            member.poll()
            if member.joining:
                self.prepare(rank)
                continue
            if not member.failure:
                self._require_one_view(rank, member.view)
            if self.draw.random() < 0.7 and self.left[rank] >= 0:
                with contextlib.suppress(NodeLostError):
                    next(self.programs[rank], None)
        if all(self.left[r] < 0 for r in self.living if not self.members[r].joining):
            for rank in [r for r in self.living if self.members[r].joining]:
                self.end(rank)  # The job is over before this rank could join.

    @property
    def finished(self) -> bool:
        """Whether the programs of all remaining ranks are over, and all ranks agree."""
        return all(self.left[rank] < 0 for rank in self.living) and all_agree(self)


def run(name: str, timing: str, seed: int, fired: Counter[float] | None = None) -> str:
    """Simulate one job in which nodes are lost; returns how many nodes remained.

    Its resets are counted in ``fired``.

    Raises:
        AssertionError: if the remaining ranks have different weights, or do not finish.
    """
    draw = random.Random(f"{name} {timing} {seed}")
    nodes, ranks = draw.choice([(3, 1), (4, 1), (5, 1), (3, 2)])
    job = Training(seed, Cluster.grouped(nodes * ranks, ranks), name, timing)
    fault_turns = sorted(draw.randrange(400) for _ in range(draw.randint(1, nodes - 1)))
    start_turns = sorted(draw.randrange(300) for _ in range(draw.randint(0, 2)))
    any_silent = False
    job.fired = Counter() if fired is None else fired
    job.plan_resets(2, within=100, durations=RESETS if seed % 3 == 2 else RESETS[:2])
    for _ in range(15000):
        while fault_turns and fault_turns[0] <= job.now and job.living:
            fault_turns.pop(0)
            lost = job.node_of(draw.choice(job.living))
            silently = len(job.living) == job.cluster.size and draw.random() < 0.3
            any_silent = any_silent or silently
            for rank in lost:
                job.end(rank, silently)
        while start_turns and start_turns[0] <= job.now:
            start_turns.pop(0)
            if any(not job.members[rank].joining for rank in job.living):
                job.start_node()
        job.run_turn()
        if (not fault_turns or not job.living) and job.finished:
            break
    assert job.finished, f"{name}, {timing}, seed {seed}: {state_of(job)}"
    weights = [job.memories[rank][WEIGHTS] for rank in job.living]
    if not weights:
        assert any_silent or job.silent_after_reset, (
            f"{name}, {timing}, seed {seed}: no rank is left"
        )
        return "none"  # The others may not continue, since a silent host may still work.
    assert len({one.tobytes() for one in weights}) == 1, f"{name}, {timing}, seed {seed}: differ"
    assert np.abs(weights[0].view(LAYOUT.fields[0].dtype)).max() < 10, (
        f"{name}, {timing}, seed {seed}"
    )
    for slot in SLOTS if job.row.method.needs.replicated else ():
        states = {job.memories[rank][slot].tobytes() for rank in job.living}
        assert slot == GRADIENTS or len(states) == 1, f"{name}, {timing}, seed {seed}: {slot}"
    require_means(job)
    joined = max(map(max, (view.ranks for view in job.views))) >= job.cluster.size
    return f"{len(job.living) // ranks} of {nodes} nodes" + ", a new node joined" * joined


def require_means(job: Training) -> None:
    """Check that each view has begun with the exact mean of its nodes that had trained."""
    for number, views in job.seen.items():
        view = next(iter(views.values()))
        before = [job.records.get((number, "before", rank)) for rank in sorted(view.ranks)]
        after = [job.records.get((number, "after", rank)) for rank in sorted(view.ranks)]
        if any(one is None for one in (*before, *after)) or len(view.ranks) > len(view.nodes):
            continue
        trained = [job.records[number, "trained", rank] for rank in sorted(view.ranks)]
        counted = [one for one, counts in zip(before, trained, strict=True) if counts] or before
        expected = [np.mean(counted, axis=0)] * len(after)
        np.testing.assert_allclose(after, expected, rtol=1e-13, atol=1e-15)
        assert len({one.tobytes() for one in after}) == 1


def state_of(job: Training) -> str:
    """The state of all remaining ranks, for an error."""
    return "; ".join(
        f"rank {r}: {job.left[r]} steps left, round {job.members[r].position()}, "
        f"agreeing {job.members[r].agreeing}, {job.members[r].view}"
        for r in job.living
    )


def main() -> int:
    """Run many seeds of every method, and print one line for each method."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=1000, help="seeds of each method")
    parser.add_argument("--method", choices=NAMES, help="one method only")
    parser.add_argument("--seed", type=int, help="one seed only")
    asked = parser.parse_args()
    for method in NAMES if asked.method is None else [asked.method]:
        since, ends = time.monotonic(), Counter[str]()
        for seed in range(asked.runs) if asked.seed is None else [asked.seed]:
            try:
                ends[run(*case_of(method, seed), seed)] += 1
            except Exception:
                print(f"Again: --method {method} --seed {seed}", flush=True)
                raise
        print(f"{method:20}{time.monotonic() - since:7.1f} s  {dict(ends)}", flush=True)
    return 0


def case_of(method: str, seed: int) -> tuple[str, str]:
    """The row and the timing that belong to a seed."""
    draw = random.Random(f"{method} {seed}")
    rows = [name for name, row in LASTING.items() if row.method.name == method]
    name = draw.choice(rows)
    timing = draw.choice(LASTING[name].method.timings)
    return name, "backward" if timing == "atc" and draw.random() < 0.5 else timing


if __name__ == "__main__":
    sys.exit(main())
