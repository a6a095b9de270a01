"""One rank enters a view that begins at a commit, and another goes straight to the next view."""

import numpy as np
import pytest
from losses_training import Training

from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.topology.nodes import Cluster


class NeverJoins(Training):
    """All ranks wait at a commit for a new node, which never gets their state."""

    def prepare(self, rank):
        if not any(self.members[other].halt.waits_at for other in self.engines if other < rank):
            super().prepare(rank)

    def run_until(self, condition, paused=()):
        """Take turns; the programs of paused ranks stand still, but their membership goes on."""
        programs, self.programs = self.programs, self.programs | dict.fromkeys(paused, iter(()))
        for _ in range(3000):
            if condition():
                break
            self.run_turn()
        assert condition()
        self.programs = programs


@pytest.mark.parametrize("seed", [1, 2, 4, 5])
def test_both_ranks_leave_out_the_same_pending_rounds(seed):
    job = NeverJoins(seed, Cluster.grouped(4, 1), "sgp", "awc")  # The seed gives it staleness.
    (new,) = job.start_node()
    members, engines = dict(job.members), job.engines
    job.run_until(lambda: members[0].halt.all_wait(range(1, 4)))
    assert all(engines[rank].pending for rank in range(4))

    job.prepare = lambda rank: None
    job.end(3)
    job.run_until(lambda: all(members[rank].view.number == 1 for rank in range(3)), paused=range(3))
    assert members[0].view.start.commit
    job.end(new)
    job.run_until(lambda: not members[0].must_wait(), paused=range(3))

    # Rank 0 has left the commit. It votes on the next view before its engine enters this one.
    job.end(2)
    job.run_until(lambda: members[0].agreeing, paused=range(2))
    next(job.programs[0])
    assert len(engines[0].ctx.cluster.nodes) == 3
    job.run_until(lambda: all(members[rank].view.number == 2 for rank in range(2)), paused=[1])
    assert len(engines[1].ctx.cluster.nodes) == 4

    job.run_until(lambda: job.finished)
    assert np.array_equal(job.memories[0][WEIGHTS], job.memories[1][WEIGHTS])
