"""The vote on gradients that are not finite goes on among the survivors, whenever a node dies."""

from __future__ import annotations

from collections import defaultdict

import numpy as np
import pytest
from repeats import SOAK
from test_transactions import killed_at, ticks_of_step
from tolerant_job import TolerantJob

from gossip_hvd.buffer.sampling import spread
from gossip_hvd.methods import Crossover

STEPS = 10


class VotingJob(TolerantJob):
    """Each rank sets the flag of its own number; only the ranks of node 1 read their gradients."""

    def __init__(self, timing):
        self.results = defaultdict(dict)
        super().__init__((1, 2, 1, 1), Crossover(), timing, steps=STEPS)

    def run(self, engine, operation):
        yield from operation
        vote, number, rank = engine.finite_vote, engine.reductions - 1, engine.rank
        vote.reads.here = rank in (1, 2)
        if engine.pending and vote.is_due(number):
            steps = vote.run(number, lambda: np.arange(5) == rank)
            yield from engine.membership.guard(steps)
            self.results[number][rank] = vote.found


@pytest.mark.slow
@pytest.mark.parametrize("timing", ["backward", "delayed"])
def test_only_the_steps_up_to_the_new_view_may_lack_their_vote(timing):
    ticks = ticks_of_step(VotingJob(timing), 3)
    for tick in ticks if SOAK else spread(ticks, 8):
        job = killed_at(VotingJob(timing), tick, (0, 2)[tick % 2], cut=tick // 2 % 2).finish()
        complete = [
            number
            for number, found in job.results.items()
            if all(found.get(r) is not None and found[r][[*job.alive]].all() for r in job.alive)
        ]
        start = job.engines[1].scheduler.start
        assert {*range(1, STEPS)} - {*complete} <= {start - 2, start - 1, start}
        assert set(np.flatnonzero(job.results[STEPS - 1][1])) == job.alive
