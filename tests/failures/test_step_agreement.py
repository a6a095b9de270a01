"""Ranks agree on where they meet or stop, also if messages are late and nodes are lost."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict, deque
from functools import partial
from unittest import mock

import pytest
from repeats import repeats

from gossip_hvd.errors import NodeLostError
from gossip_hvd.failures.messages import Mailbox
from gossip_hvd.failures.sigterm import Decision, Terminator
from gossip_hvd.failures.step_agreement import Wish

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
            if (
                steps
                and not terminator.agreement.undecided
                and (decision := terminator.after_step())
            ):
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


@pytest.mark.extended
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


class Loops(Job):
    """Each step has a reduction and a place that decides, as in a trainer's loop."""

    def __init__(self, seed, wanted_at):
        super().__init__(seed, [(0, 1), (2,), (3,)])
        self.met, self.stopped = defaultdict(list), {}
        self.loops = {rank: self.loop(rank, wanted_at[rank]) for rank in self.ranks}
        for one in self.ranks.values():
            one.agreement._wait_for_outcome = partial(self.wait_for_outcome, one.agreement)

    def loop(self, rank, wanted_at):
        terminator, wants = self.ranks[rank], False
        for step in itertools.count(1):
            terminator.count()
            if terminator.after_step():
                self.stopped[rank] = step
                return
            yield
            wants |= step in wanted_at
            if terminator.agreement.meet(wanted=wants):
                self.met[rank].append(step)
                wants = False
            yield

    def wait_for_outcome(self, agreement):
        while agreement.undecided:
            self.exchange_messages()

    def exchange_messages(self):
        for rank, terminator in self.ranks.items():
            if self.draw.random() < 0.1:
                self.views[rank] = self.nodes
            terminator.look()
            for sender, message in self.boxes[rank].receive():
                terminator.hear(sender, message)

    def turn(self):
        self.exchange_messages()
        for rank in self.ranks:
            if self.draw.random() < 0.9 - 0.1 * rank:
                next(self.loops[rank], None)


def run_loops(seed, wanted_at, lost, stops):
    """Return for each survivor the steps in which it has met the others, and its last step."""
    job = Loops(seed, wanted_at)
    lost_at = job.draw.randrange(5, 60)
    stop_at = job.draw.randrange(5, 60) if stops else 150
    for turn in range(2000):
        if lost and turn == lost_at:
            job.lose(lost)
        if turn == stop_at:
            job.ranks[3].request(STOP)
        job.turn()
        if job.stopped.keys() >= job.ranks.keys():
            break
    return [(job.met[rank], job.stopped[rank]) for rank in job.ranks]


@pytest.mark.parametrize("stops", [False, True])
@pytest.mark.parametrize("lost", [None, (0, 1), (2,)], ids=["none", "the coordinator", "another"])
def test_loops_meet_at_the_same_places_and_stop_after_the_same_step(lost, stops):
    for seed in range(repeats(30)):
        wanted_at = {rank: {4, 20} for rank in range(4)} | {3: {4, 9, 20}}
        first, *others = run_loops(seed, wanted_at, lost, stops)
        assert all(one == first for one in others), f"seed {seed}"
        met, last = first
        assert {step for step in (4, 20) if step < last} <= set(met), f"seed {seed}"


def test_no_message_is_sent_while_no_rank_wants_anything():
    job = Job(0, [(0,), (1,)])
    for terminator in job.ranks.values():
        terminator.count()
        terminator.look()
        assert not terminator.agreement.meet(wanted=False)
    assert not any(job.under_way.values())


def test_a_rank_that_waits_reads_its_own_messages_and_leaves_the_others():
    job = Job(0, [(0,), (1,)])
    job.boxes[0].send([1], "ask")
    job.boxes[0].send([1], "until", number=0, step=1, save=False, stop=False)
    assert job.ranks[1].agreement.meet(wanted=True)
    assert job.boxes[1].receive() == [(0, {"kind": "ask"})]


def test_a_rank_that_has_lost_the_job_does_not_wait():
    agreement = Job(0, [(0,), (1,)]).ranks[1].agreement
    agreement.require_job = mock.Mock(side_effect=NodeLostError("cut off"))
    with pytest.raises(NodeLostError, match="cut off"):
        agreement.meet(wanted=True)
