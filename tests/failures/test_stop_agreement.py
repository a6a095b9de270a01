"""Ranks agree on the step after which they stop, also if messages are late and nodes are lost."""

from __future__ import annotations

import random
from collections import defaultdict, deque

import pytest
from repeats import repeats

from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.sigterm import Decision, Terminator
from gossip_hvd.failures.stop_agreement import Wish

SIGTERM, STOP = Wish("SIGTERM", save=True, leave=True), Wish("enough", save=True, stop=True)


class Post:
    """Delivers messages late, in order between two ranks; those of a lost rank may arrive too."""

    def __init__(self, rank, job):
        self.rank, self.job = rank, job

    def send(self, peer, message):
        self.job.under_way[self.rank, peer].append(message)

    def receive(self):
        for (sender, peer), messages in self.job.under_way.items():
            if peer == self.rank and messages and self.job.draw.random() < 0.3:
                return sender, messages.popleft()
        return None


class Job:
    """Ranks that step at their own pace, and learn of a loss at different times."""

    def __init__(self, seed, nodes):
        self.draw, self.under_way = random.Random(seed), defaultdict(deque)
        self.nodes = nodes
        self.views = {rank: nodes for node in nodes for rank in node}
        self.boxes = {rank: Mailbox(Post(rank, self)) for rank in self.views}
        self.ranks = {rank: Terminator(rank, 0, box) for rank, box in self.boxes.items()}
        self.decisions: dict[int, tuple[int, Decision]] = {}
        for rank, terminator in self.ranks.items():
            terminator.nodes = lambda rank=rank: self.views[rank]

    def lose(self, node):
        self.nodes = [one for one in self.nodes if one != node]
        for rank in node:
            del self.ranks[rank]

    def turn(self):
        for rank in self.draw.sample(sorted(self.ranks), len(self.ranks)):
            terminator = self.ranks[rank]
            if self.draw.random() < 0.1:
                self.views[rank] = self.nodes
            terminator.look()
            for sender, message in self.boxes[rank].receive():
                terminator.hear(sender, message)
            steps = rank not in self.decisions and self.draw.random() < 1 / (1 + rank)
            # A real rank would wait inside its step while it is undecided.
            if steps and not terminator.undecided and (decision := terminator.after_step()):
                self.decisions[rank] = terminator.step, decision


def run(seed, wish, nodes, asker, loses):
    job = Job(seed, nodes)
    lost_at = job.draw.randrange(10, 50)
    for turn in range(1000):
        if turn == 10:
            job.ranks[asker].request(wish)
        if loses and turn == lost_at:
            job.lose(loses)
        job.turn()
        if turn > lost_at and job.decisions.keys() >= job.ranks.keys():
            break
    found = {rank: job.decisions.get(rank) for rank in job.ranks}
    assert None not in found.values(), f"seed {seed}: {found}"
    assert len({step for step, _ in found.values()}) == 1, f"seed {seed}: {found}"
    return {rank: decision for rank, (_, decision) in found.items()}


@pytest.mark.parametrize("lost", [None, (0, 1), (2,)], ids=["none", "the coordinator", "another"])
def test_all_survivors_decide_alike_after_the_same_step(lost):
    nodes = [(0, 1), (2,), (3, 4), (5,)]
    for seed in range(repeats(200)):
        assert set(run(seed, STOP, nodes, 4, lost).values()) == {("enough", True, True, False)}
        for rank, decision in run(seed, SIGTERM, nodes, 4, lost).items():
            assert decision == ("SIGTERM", True, False, rank in (3, 4)), seed


def test_all_leave_if_the_job_cannot_continue_without_a_rank():
    assert set(run(0, SIGTERM, [(0, 1, 2)], 2, None).values()) == {("SIGTERM", True, True, True)}


def test_a_stop_without_a_function_that_saves_says_so(caplog):
    terminator = Terminator(0, 1, Mailbox())
    terminator.request(STOP)
    terminator.look()
    with pytest.raises(SystemExit, match="143"):
        terminator.iteration_ended()
    assert "enough. The job stops without a checkpoint" in caplog.text
