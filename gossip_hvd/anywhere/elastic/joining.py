"""Chooses the commit at which the ranks of a job wait for new nodes.

A program commits at the same points on every rank. New nodes join at one of these commits. There
all ranks have taken the same steps, so a new node can begin with the state of one of them. But
while they train, some ranks are ahead of others. So each heartbeat names the commit H at which all
ranks are to wait, and every rank updates its own H:

    H ← max(H, the H of each heartbeat)
    H ← this rank's next commit, if it has already passed H

A rank that is behind only takes over a higher H. So soon all ranks have the same H, and wait at
this commit. There the oldest node sends its state to the new one, and a ballot adds the new node to
the view (see ``ballot``). New nodes are not connected to each other, so they join one at a time:
the next one first connects to the one before.

A barrier at every commit would cost time in each step, so ranks wait only if a new node is ready.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from gossip_hvd.anywhere.elastic.ballot import BallotMessage
from gossip_hvd.anywhere.elastic.view import Nodes, View


@dataclass
class Halt:
    """The commit at which one rank waits, and the new nodes for which it waits.

    Attributes:
        planned: H.
        commits: how often the program has committed.
        waits_at: the commit at which this rank waits now; on a new node, the commit from which it
            could start; 0 for none.
        ready_in: on a new node, the number of the view whose ranks it can all reach; -1 while it is
            not ready.
        new_nodes: nodes that want to join, and are connected to this rank.
        paused: whether no node may join now, since some rank is out of data and makes no commits.
    """

    planned: int = 0
    commits: int = 0
    waits_at: int = 0
    ready_in: int = -1
    new_nodes: set[tuple[int, ...]] = field(default_factory=set)
    paused: bool = False
    _heartbeats: dict[int, BallotMessage] = field(default_factory=dict)

    def receive(self, sender: int, heartbeat: BallotMessage) -> None:
        """Take over what a heartbeat of the current view says."""
        self._heartbeats[sender] = heartbeat
        self.planned = max(self.planned, heartbeat.halt)

    def update(self, lost: Collection[int]) -> None:
        """Start to wait at the last commit, or stop waiting."""
        wait = self.commits == self.planned and bool(self._ready(lost))
        self.waits_at = self.commits if wait else 0

    def postpone(self, lost: Collection[int]) -> bool:
        """Plan the next commit if this rank has passed H; returns whether H has changed."""
        if self.commits < self.planned or self.waits_at or not self._ready(lost):
            return False
        self.planned = self.commits + 1
        return True

    def can_join(self, lost: Collection[int]) -> tuple[int, ...]:
        """A new node that could start from the commit at which this rank waits; () for none."""
        ready = self._ready(lost) if self.waits_at else ()
        return next((node for node in ready if self.all_wait(node)), ())

    def all_wait(self, ranks: Collection[int]) -> bool:
        """Whether all these ranks wait at the same commit as this one."""
        return self.waits_at > 0 and all(self._commit_of(rank) == self.waits_at for rank in ranks)

    def enter(self, view: View) -> None:
        """Start with a new view."""
        self.new_nodes -= {*view.nodes}
        self._heartbeats.clear()

    def forget(self, ended: Collection[int]) -> None:
        """Stop waiting for nodes whose processes have ended."""
        self.new_nodes = {node for node in self.new_nodes if not set(ended) & {*node}}

    def _commit_of(self, rank: int) -> int:
        return self._heartbeats[rank].position.commit if rank in self._heartbeats else 0

    def _ready(self, lost: Collection[int]) -> Nodes:
        """The new nodes that could join in this view."""
        if self.paused:
            return ()
        ready = {rank for rank, message in self._heartbeats.items() if message.ready}
        return tuple(sorted(n for n in self.new_nodes if ready.difference(lost) >= {*n}))
