"""A rank whose process runs is not lost, and one that is lost says why and how to return."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from functools import partial
from unittest.mock import Mock

import pytest
from losses import PACE, Job, SimulatedPost

from gossip_hvd.anywhere.elastic.commits import Joining
from gossip_hvd.anywhere.elastic.operations import LastingOperations
from gossip_hvd.errors import NodeLostError
from gossip_hvd.topology.nodes import Cluster


def run(job: Job, turns: float) -> None:
    for _ in range(int(turns)):
        job.run_turn()


@pytest.mark.extended
@pytest.mark.parametrize("busy", [0, 2])
@pytest.mark.parametrize("another_ends", [False, True])
def test_the_others_wait_for_a_busy_rank_also_during_a_ballot(busy, another_ends) -> None:
    job = Job(busy, Cluster.grouped(3, 1))
    run(job, 30)
    job.stopped[busy] = job.now + PACE.isolation + 3 * PACE.patience
    job.board.busy.add(busy)
    if another_ends:
        job.end(1)
    run(job, job.stopped[busy] - job.now + PACE.isolation)
    remaining = {0, 2} if another_ends else {0, 1, 2}
    assert set(job.living) == remaining
    assert all(one.view.ranks == remaining for one in job.members.values())


@pytest.mark.extended
@pytest.mark.parametrize(
    ("event", "cause"),
    [
        ("stop", "This process was stopped or paused for 500 s."),
        ("sleep", "This machine was asleep for 3600 s."),
        ("cut", "This process has been running, so the network has failed"),
    ],
)
@pytest.mark.parametrize(
    ("meet", "remedy"), [("a:1", "start the same command"), ("", "`launch --join`")]
)
def test_a_lost_rank_says_why_and_how_to_return(event, cause, meet, remedy, monkeypatch) -> None:
    monkeypatch.setenv("GOSSIP_HVD_MEET", meet)
    job, slept = Job(0, Cluster.grouped(3, 1)), [0.0]
    monkeypatch.setattr(time, "time", lambda: job.now + slept[0])
    run(job, 30)
    if event == "stop":
        job.stopped[2] = job.now + 500
    else:
        job.resets = {frozenset({2, other}): job.now + 500 for other in (0, 1)}
        slept[0] = 3600.0 * (event == "sleep")  # The monotonic clock does not count a sleep.
    run(job, 800)
    failure = job.members[2].failure
    assert "the other nodes have lost contact" in failure
    assert cause in failure
    assert remedy in failure
    assert "GOSSIP_HVD_LOSS_PATIENCE" in failure


@pytest.mark.parametrize("place", ["commit", "operation"])
def test_a_lost_rank_gives_that_error_wherever_it_wakes(place) -> None:
    job = Job(0, Cluster.grouped(3, 1))
    member = job.members[2]
    operations = LastingOperations(SimulatedPost(2, job, defaultdict(deque)), member)
    lasting = Mock(membership=member, operations=operations, **{"states.receive": lambda: None})
    commits = Joining(lasting, Mock(models=list), Mock(), Mock(at_commit=lambda admit: admit()))
    job.stopped[2] = 500
    run(job, 800)
    if place == "operation":
        wake = partial(operations.compute, "barrier", "after waking", [])
    else:
        wake = partial(commits.commit, Mock())
    with pytest.raises(NodeLostError, match="was stopped or paused for 500 s"):
        wake()
