"""Memberships for further models and for shards, which follow the job's own membership.

A view says in which round its nodes begin, and which transactions they keep. These numbers belong
to one engine. So the engine of a second optimizer needs views of its own, and so does each shard of
a sharded model, which only the ranks that hold it exchange.

Their ranks vote as the job's do, on a channel of their own. But they detect no loss themselves: a
rank counts as ended exactly when the job's view lacks it. So all memberships end with the same
nodes, and only the job's decides which side of a split network continues. When a node has joined
the job, all ranks stay at that commit until their other memberships have taken it in too.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from gossip_hvd.anywhere.elastic.ballot import Voter
from gossip_hvd.anywhere.elastic.engine import ElasticNodes
from gossip_hvd.anywhere.elastic.joining import Halt
from gossip_hvd.anywhere.elastic.kept_state import KeepingNodes
from gossip_hvd.anywhere.elastic.service import Membership, Pace
from gossip_hvd.anywhere.elastic.view import Nodes, View
from gossip_hvd.anywhere.sockets.links import Links, SocketWire
from gossip_hvd.engine.progress import Steps
from gossip_hvd.failures.waits import Facts

PACE = Pace(patience=math.inf, isolation=math.inf)


class FollowingWire(SocketWire):
    """A wire on which the ranks that have left the job's view count as ended.

    Attributes:
        ranks: all that its membership has known.
    """

    def __init__(self, links: Links, channel: int, leader: Membership) -> None:
        super().__init__(links, channel)
        self._leader = leader
        self.ranks: frozenset[int] = frozenset()

    def ended(self) -> Collection[int]:
        """The ranks without which the job continues."""
        return self.ranks - self._leader.view.ranks

    def take_running(self) -> Collection[int]:
        """None: these notices are for the job's membership."""
        return ()

    def exclude(self, peer: int) -> None:
        """The job's membership has done so."""


class FollowingHalt(Halt):
    """Waits for new nodes at the commit that the job's membership has chosen."""

    def __init__(self, leader: Halt) -> None:
        super().__init__()
        self._leader = leader

    @property
    def commits(self) -> int:
        """The job's count."""
        return self._leader.commits

    @commits.setter
    def commits(self, count: int) -> None:
        """Only the job's membership counts."""

    def update(self, lost: Collection[int]) -> None:
        """Wait while a node that has joined the job is still to be taken in."""
        self.waits_at = self.commits if self.new_nodes else 0

    def postpone(self, lost: Collection[int]) -> bool:
        """Never."""
        return False


class FollowingMembership(Membership):
    """The membership of one engine among the job's ranks, or among some of them.

    Args:
        links: of this rank.
        channel: for its votes; nothing else uses it.
        leader: the job's membership.
        first: the job's view in which it begins; equal on all ranks, except on a node that joins.
        index: for a shard, the position in each node of the rank that holds it; otherwise None.

    Attributes:
        wire: carries its votes.
    """

    def __init__(
        self, links: Links, channel: int, leader: Membership, first: View, index: int | None
    ) -> None:
        self.wire, self._leader, self._index = FollowingWire(links, channel, leader), leader, index
        nodes = self._nodes_of(first)
        # A new node learns the present view from the answers to its first heartbeats.
        view, own = (View(-1, ()), nodes[0]) if leader.joining else (View(0, nodes), ())
        super().__init__(self.wire, view, leader.clock, PACE, leader.room, own)
        self.halt = FollowingHalt(leader.halt)

    def _nodes_of(self, job: View) -> Nodes:
        return job.nodes if self._index is None else tuple((n[self._index],) for n in job.nodes)

    def waited(self, since: float) -> None:
        """The job's membership decides about ranks whose programs have ended."""
        self._leader.waited(since)

    def poll(self) -> None:
        """As that of the job, whose failure is this one's too."""
        with self.lock:
            self.failure = self.failure or self._leader.failure
            if self.failure or self._leader.joining:
                return
            for rank in self.others.ranks - self.connected - {self.wire.rank}:
                self.add_rank(rank)
            self.wire.ranks = frozenset(self.connected)
            if self.wire.rank in self._leader.view.ranks:
                super().poll()

    def take_in_new_nodes(self) -> Iterator[Facts]:
        """At a commit: wait until this membership has all nodes of the job's."""
        while True:
            with self.lock:
                nodes = self._nodes_of(self._leader.view)
                if self.joining:
                    self._ask_to_join(nodes)
                else:
                    for node in (node for node in nodes if node not in self.view.nodes):
                        for rank in node:
                            self.add_rank(rank, node)
                    if not self.must_wait():
                        return
            yield Facts(f"rank {self.wire.rank} waits until a new node has joined with all models")

    def _ask_to_join(self, nodes: Nodes) -> None:
        if self.others.number < 0:  # Its heartbeats go to the ranks of this view.
            older = tuple(node for node in nodes if self.wire.rank > max(node))
            self._voter = Voter(self.wire.rank, View(-1, older))
        self.prepare(self.others.number, self._leader.halt.commits)


class FollowingNodes(ElasticNodes):
    """The part of an engine whose membership is a ``FollowingMembership``."""

    _membership: FollowingMembership

    def average_with_new_nodes(self) -> Steps:
        """First let the membership take them in."""
        for subject in self._membership.take_in_new_nodes():
            self._enter_newest_view()  # Otherwise a loss would drop this operation.
            yield subject
        yield from super().average_with_new_nodes()


class FollowingKeepingNodes(FollowingNodes, KeepingNodes):
    """The same for a method that keeps its state."""
