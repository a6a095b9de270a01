"""Simulates jobs in which ranks are lost and new nodes join, and checks that all ranks agree.

    python tests/helpers/losses.py [--runs 1000] [--seed 17]

The agreement (``gossip_hvd/membership``) runs on the simulated wire. A seed decides how many nodes
there are, which faults happen, and when, also during an agreement: processes end, are stopped for a
while or for ever, links are cut, or the connection between two living ranks is reset. New nodes
start at any time, and join while all others wait at the same commit.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from lossy_board import LossySwitchboard

from gossip_hvd.anywhere.elastic.ballot import room_for
from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.elastic.view import Position, View
from gossip_hvd.topology.nodes import Cluster

PACE = Pace(heartbeat=10, patience=100, turn=60, isolation=1500)
"""In turns of the simulation. In one turn, every rank that is not stopped is polled once."""

RESETS = (8, 40, 300, float("inf"))
"""Turns until two ranks reconnect: unnoticed, too late, or never, since a firewall refuses it."""


@dataclass
class Job:
    """A simulated job: the membership of each rank, and the faults so far.

    Attributes:
        seed: decides the order in which ranks are polled and messages arrive.
        cluster: the nodes at the start.
        now: turns so far.
        stopped: by rank, the turn until which it is stopped.
        seen: for each number of a view, the view with this number on each rank.
        resets: for each pair of ranks whose connection is reset, the turn in which they reconnect.
        fired: by duration, the resets that have held up a message between two living ranks.
    """

    seed: int
    cluster: Cluster
    now: int = 0
    stopped: dict[int, float] = field(default_factory=dict)
    seen: dict[int, dict[int, View]] = field(default_factory=dict)
    resets: dict[frozenset[int], float] = field(default_factory=dict)
    fired: Counter[float] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self.draw = random.Random(self.seed)
        self._resetting = random.Random(f"resets {self.seed}")
        self.planned_resets: list[tuple[int, float]] = []
        self.silent_after_reset = False
        self._unfired: dict[frozenset[int], float] = {}
        self.board = LossySwitchboard(self.cluster.size, seed=self.seed)
        first = View(0, self.cluster.nodes)
        self.position = {rank: Position() for rank in first.ranks}
        self.members = {
            rank: Membership(self.board.wire(rank), first, lambda: float(self.now), PACE)
            for rank in first.ranks
        }
        for rank, member in self.members.items():
            member.position = partial(self.position.__getitem__, rank)
        self.node_size = len(self.cluster.nodes[0])
        self.next_rank, self.room = self.cluster.size, room_for(len(self.cluster.nodes))

    @property
    def views(self) -> set[View]:
        """All views in which a rank has taken part."""
        return {view for seen in self.seen.values() for view in seen.values() if view.nodes}

    @property
    def living(self) -> list[int]:
        """Ranks that have not ended and can continue."""
        return [r for r, m in self.members.items() if not m.failure]

    @property
    def disconnected(self) -> bool:
        """Whether two ranks that are awake and can continue have not reconnected yet."""
        awake = {r for r in self.living if self.stopped.get(r, 0) <= self.now}
        return any(pair <= awake for pair in self.resets)

    def start_node(self) -> tuple[int, ...]:
        """Start a new node that is to join; returns its ranks. ``prepare`` connects them."""
        others = max((m.others for m in self.members.values()), key=lambda view: view.number)
        node = tuple(range(self.next_rank, self.next_rank + self.node_size))
        self.next_rank += self.node_size
        for rank in node:
            wire, clock = self.board.wire(rank), lambda: float(self.now)
            self.position[rank] = Position()
            self.members[rank] = Membership(wire, others, clock, PACE, self.room, node)
            self.members[rank].position = partial(self.position.__getitem__, rank)
        return node

    def prepare(self, rank: int) -> None:
        """Do what a rank of a new node does until it joins: take the state of the oldest node."""
        member = self.members[rank]
        reached = member.others.ranks & self.members.keys()
        if not (reached or member.others.ranks & member.connected):
            self.end(rank)  # No rank of the job answers.
            return
        for other in reached:
            member.add_rank(other)
            if rank not in self.members[other].connected:
                self.members[other].add_rank(rank, self.node_of(rank))
        oldest = min(reached, default=-1)
        # A rank sends its state only to ranks that are not in its view yet.
        sends = reached and rank in self.members[oldest].new_ranks
        commit = self.members[oldest].halt.waits_at if sends else 0
        if commit not in (0, member.halt.waits_at):
            if self.draw.random() < 0.1:
                self.copy_state(oldest, rank)
            else:
                commit = 0  # The state is still under way.
        member.prepare(member.others.number, commit)

    def copy_state(self, source: int, rank: int) -> None:
        """Give the state of a rank that waits at a commit to a new rank."""

    def node_of(self, rank: int) -> tuple[int, ...]:
        """The ranks of a rank's node."""
        first = rank - rank % self.node_size
        return tuple(range(first, first + self.node_size))

    def end(self, rank: int, silently: bool = False) -> None:
        """End a process; ``silently`` as when its host fails, so that its connections stay open."""
        self.members.pop(rank, None)
        if not silently:
            self.board.ended.add(rank)

    def plan_resets(self, count: int, within: int, durations: Sequence[float]) -> None:
        """Let so many resets come within the first turns, each of one of these durations."""
        draw = self._resetting
        planned = [(draw.randrange(within), draw.choice(durations)) for _ in range(count)]
        self.planned_resets = sorted(planned)

    def reset(self, turns: float) -> None:
        """Reset the connection between two living ranks; they reconnect after so many turns."""
        living = self.living
        pairs = [(a, b) for a in living for b in living if b in self.members[a].view.ranks - {a}]
        if pairs and (pair := frozenset(self._resetting.choice(pairs))) not in self.resets:
            self.silent_after_reset |= turns > PACE.patience
            self.resets[pair], self._unfired[pair] = self.now + turns, turns

    def begin_turn(self) -> None:
        """Advance the clock, and reset and reconnect the ranks whose time has come."""
        self.now += 1
        while self.planned_resets and self.planned_resets[0][0] <= self.now:
            self.reset(self.planned_resets.pop(0)[1])
        self.resets = {pair: until for pair, until in self.resets.items() if until > self.now}
        self.board.reset = set(self.resets)
        for pair in self._unfired.keys() & self.resets.keys():
            a, b = pair
            held_up = self.board._under_way(a, b, 0) or self.board._under_way(b, a, 0)
            if held_up and not self.board.reaches(a, b) and pair <= {*self.living}:
                self.fired[self._unfired.pop(pair)] += 1

    def run_turn(self) -> None:
        """Poll every rank that is not stopped, in random order."""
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
            if member.must_wait():
                continue
            if self.draw.random() < 0.05:
                member.commit()
            elif not member.agreeing and self.draw.random() < 0.1:
                begun = max(self.position[rank].rounds, member.view.start.rounds) + 1
                self.position[rank] = Position(begun)

    def _require_one_view(self, rank: int, view: View) -> None:
        """Check that no two living ranks have different views with the same number."""
        seen = self.seen.setdefault(view.number, {})
        if rank in seen:
            return
        for other, other_view in seen.items():
            assert other_view == view or other not in self.living, (
                f"rank {rank} has {view}, rank {other} has {other_view}"
            )
        seen[rank] = view
        # Nor do two memberships continue one after the other: a view trains once all have entered.
        training = {one for one in seen.values() if all(seen.get(r) == one for r in one.ranks)}
        assert len(training) <= 1, f"both have continued: {training}"
        if view.start.commit:
            assert self.members[rank].halt.commits == view.start.commit, f"rank {rank}: {view}"
        assert view.start.rounds >= (self.position[rank].rounds if view.number else 0)


class SimulatedPost:
    """Carries messages between the virtual ranks of a simulated job, with random delays.

    Messages from one rank to another keep their order.
    """

    def __init__(self, rank: int, job: Job, in_flight: dict[tuple[int, int], deque[bytes]]) -> None:
        self.rank, self._job, self._in_flight = rank, job, in_flight

    def send(self, peer: int, message: bytes) -> None:
        self._in_flight[self.rank, peer].append(message)

    def receive(self) -> tuple[int, bytes] | None:
        for (sender, peer), waiting in self._in_flight.items():
            if peer == self.rank and waiting and self._job.draw.random() < 0.3:
                return sender, waiting.popleft()
        return None


def run(seed: int, fired: Counter[float] | None = None) -> str:
    """Simulate one job; returns how it ended, and counts its resets in ``fired``.

    Raises:
        AssertionError: if the remaining ranks do not agree.
    """
    draw = random.Random(f"losses {seed}")
    nodes, ranks = draw.choice([(2, 1), (3, 1), (4, 1), (5, 1), (3, 2), (4, 2)])
    job = Job(seed, Cluster.grouped(nodes * ranks, ranks))
    job.fired = Counter() if fired is None else fired
    count = draw.randint(1, nodes + 1)
    fault_turns = sorted(draw.choice([5, 150, 800]) * draw.random() for _ in range(count))
    new_nodes = draw.randint(0, 3)
    start_turns = sorted(draw.choice([150, 800]) * draw.random() for _ in range(new_nodes))
    faults: set[str] = set()
    job.plan_resets(seed % 4, within=400, durations=RESETS)
    while job.now < 8000:
        while fault_turns and fault_turns[0] <= job.now:
            fault_turns.pop(0)
            if job.living:
                faults.add(cause_fault(job, draw))
        while start_turns and start_turns[0] <= job.now:
            start_turns.pop(0)
            if any(not member.joining for member in job.members.values()):
                job.start_node()
        job.run_turn()
        if draw.random() < 3e-3:
            job.board.apart = frozenset()
        calm = not (fault_turns or start_turns or job.planned_resets or job.disconnected)
        if calm and job.now % 50 == 0 and all_agree(job):
            break
    assert all_agree(job), f"seed {seed}: no agreement: {[m.view for m in job.members.values()]}"
    details = " after silence" if faults - {"end"} or job.silent_after_reset else ""
    if any(max(view.ranks) >= job.cluster.size for view in job.views):
        details += ", a new node joined"
    if not any(job.stopped.get(r, 0) <= job.now for r in job.living):
        assert details or not job.members or no_complete_node(job), f"seed {seed}: all gave up"
        return "no rank left"
    return "one view" + details


def cause_fault(job: Job, draw: random.Random) -> str:
    """Cause a fault of a random rank, its node or some links; returns which kind."""
    rank = draw.choice(job.living)
    fault = draw.choice(["end", "end", "end", "host", "stop", "pause", "cut"])
    if fault == "end":
        job.end(rank)
    elif fault == "host":
        for lost in job.node_of(rank):
            job.end(lost, silently=True)
    elif fault == "cut":
        nodes = sorted({job.node_of(rank) for rank in job.members})
        chosen = [node for node in nodes if draw.random() < 0.5]
        job.board.apart = frozenset(r for node in chosen for r in node)
    else:
        until = job.now + draw.choice([20, 300, 2500])
        job.stopped[rank] = float("inf") if fault == "stop" else until
    return fault


def no_complete_node(job: Job) -> bool:
    """Whether every node that has taken part has lost a rank."""
    nodes = {node for view in job.views for node in view.nodes}
    return all(any(rank not in job.members for rank in node) for node in nodes)


def all_agree(job: Job) -> bool:
    """Whether all ranks that are not stopped have the same view, with exactly these ranks."""
    awake = [r for r in job.living if job.stopped.get(r, 0) <= job.now]
    views = {job.members[r].view for r in awake}
    if not views:
        return True
    if any(job.members[r].agreeing for r in awake) or len(views) > 1:
        return False
    return views.pop().ranks == set(awake)


def main() -> int:
    """Run many seeds, and print how many jobs ended in each way."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=1000, help="number of seeds")
    parser.add_argument("--seed", type=int, help="one seed only")
    asked = parser.parse_args()
    since, ends, fired = time.monotonic(), Counter[str](), Counter[float]()
    for seed in range(asked.runs) if asked.seed is None else [asked.seed]:
        try:
            ends[run(seed, fired)] += 1
        except Exception:
            print(f"Again: --seed {seed}", flush=True)
            raise
    print(f"{dict(ends)} in {time.monotonic() - since:.1f} s; resets: {dict(fired)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
