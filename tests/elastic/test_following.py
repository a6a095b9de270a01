"""``join`` in a job that loses ranks: all others end with equally many steps, and agree."""

from __future__ import annotations

import random
from collections import defaultdict, deque
from queue import Empty
from typing import Any

import numpy as np
from losses import Job, SimulatedPost, all_agree
from repeats import repeats

from gossip_hvd.anywhere.elastic.operations import LastingOperations
from gossip_hvd.collectives.joining import CONFIRMED
from gossip_hvd.collectives.named import Handle
from gossip_hvd.topology.nodes import Cluster

EPOCHS = 2


class Program:
    """What one rank does: steps, each with a sum over all ranks, until it is out of data; twice.

    It does not wait for the sum of its last step before it joins.

    Attributes:
        sums: the results of the sums, by epoch and step.
        order: of each epoch, the ranks in the order in which they joined.
        ends: of each epoch, the number of steps at its end.
    """

    def __init__(self, operations: LastingOperations, batches: list[int]) -> None:
        self._operations, self._batches = operations, batches
        self.sums: dict[tuple[int, int], float] = {}
        self._open: dict[tuple[int, int], Handle] = {}
        self.order: list[tuple[int, ...]] = []
        self.ends: list[int] = []
        self._left, self._handle, self._joins = batches[0], None, False
        self._repeats = False

    @property
    def over(self) -> bool:
        return len(self.ends) == EPOCHS

    def advance(self, slowest: int) -> None:
        """Continue if nothing is to be waited for; ``slowest`` is the fewest steps of any rank."""
        operations = self._operations
        for place in [place for place, handle in self._open.items() if handle.done]:
            self.sums[place] = self._open.pop(place).wait()[0].item()
        if self._repeats:
            self._repeat(slowest)
        elif self._handle is not None and self._handle.done:
            self._handle.wait()
            if self._joins:
                self.order.append(self._handle.response.joined)
                self.ends.append(operations._steps.count)
                self._left = 0 if self.over else self._batches[len(self.ends)]
            self._handle, self._joins = None, False
        elif self._handle is None and not self.over:
            if not self._left:
                self._joins = self._repeats = True
                self._handle = operations._begin_to_join()
            elif operations._steps.count <= slowest + 1 and not self._open:
                self._left -= 1
                operations.step("a model")
                value = np.array([2.0**self._operations._me])
                handle = operations.submit("allreduce", "sum", [value], [(1,)], op="sum")
                self._open[len(self.ends), operations._steps.count] = handle

    def _repeat(self, slowest: int) -> None:
        """Repeat a step of the others. A real rank could not be ahead of them either."""
        if self._operations._steps.count <= slowest + 1:
            try:
                key = self._operations._steps.to_follow.get_nowait()
            except Empty:
                return
            if key is None:
                self._repeats = False
            elif key != CONFIRMED:
                self._operations.step(key)


def run(seed: int, losses: int) -> list[Program]:
    """Train four ranks, of which some are lost; returns the programs of the others."""
    draw = random.Random(seed)
    job = Job(seed, Cluster.grouped(4, 1))
    in_flight: defaultdict[tuple[int, int], deque[bytes]] = defaultdict(deque)
    programs = {}
    for rank, member in job.members.items():
        post: Any = SimulatedPost(rank, job, in_flight)
        batches = [draw.randrange(6) for _ in range(EPOCHS)]
        programs[rank] = Program(LastingOperations(post, member), batches)
    for _ in range(6000):
        with_data = [rank for rank in job.living if not programs[rank]._joins]
        # Most losses come while one rank still has data, which the others repeat.
        if losses and draw.random() < (0.1 if len(with_data) == 1 else 2e-3):
            losses -= 1
            lost = draw.choice(with_data or job.living)
            job.end(lost)
            for (sender, _), waiting in in_flight.items():
                while sender == lost and waiting and draw.random() < 0.5:
                    waiting.pop()  # It was never sent completely.
        job.run_turn()
        for rank in draw.sample(job.living, len(job.living)):
            programs[rank]._operations.poll()
            slowest = min(programs[r]._operations._steps.count for r in job.living)
            programs[rank].advance(slowest)
        living = [programs[rank] for rank in job.living]
        if all_agree(job) and all(one.over for one in living):
            return living
    state = [(p.ends, p._joins, p._left, p._operations._steps.count) for p in programs.values()]
    raise AssertionError(f"seed {seed}: {job.living}, {state}")


def test_all_ranks_make_equally_many_steps_without_losses() -> None:
    for seed in range(10):
        programs = run(seed, losses=0)
        batches = np.array([one._batches for one in programs])
        assert {tuple(one.ends) for one in programs} == {tuple(np.cumsum(batches.max(0)))}
        assert len({tuple(one.order) for one in programs}) == 1
        for epoch, order in enumerate(programs[0].order):
            assert batches[order[-1], epoch] == batches[:, epoch].max()
        for one in programs:  # The ranks with data count, and no other.
            for (epoch, number), found in one.sums.items():
                step = number - sum(batches.max(0)[:epoch])
                assert found == sum(2.0**r for r in range(4) if batches[r, epoch] >= step)


def test_the_others_agree_if_ranks_are_lost() -> None:
    for seed in range(repeats(40)):
        programs = run(seed, losses=1 + seed % 3)
        assert len({tuple(one.ends) for one in programs}) <= 1, f"seed {seed}"
        for place in {place for one in programs for place in one.sums}:
            found = {one.sums[place] for one in programs if place in one.sums}
            assert len(found) == 1, f"seed {seed}, epoch and step {place}: {found}"
