"""Memberships for further models and for shards, which follow the job's own membership.

A view says in which round its nodes begin, and which transactions they keep. These numbers belong
to one engine. So the engine of a second optimizer needs views of its own, and so does each shard of
a sharded model, which only the ranks that hold it exchange.

Their ranks vote as the job's do, on a channel of their own. But they detect no loss themselves: a
rank counts as ended exactly when the job's view lacks it. So all memberships end with the same
nodes, and only the job's decides which side of a split network continues.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from gossip_hvd.elastic.service import Membership, Pace
from gossip_hvd.elastic.view import Nodes, View
from gossip_hvd.transport.sockets.links import Links, SocketWire

PACE = Pace(patience=math.inf, isolation=math.inf)


class FollowingWire(SocketWire):
    """A wire on which the ranks that have left the job's view count as ended."""

    def __init__(self, links: Links, channel: int, leader: Membership, ranks: frozenset[int]):
        super().__init__(links, channel)
        self._leader, self._ranks = leader, ranks

    def ended(self) -> Collection[int]:
        """The ranks without which the job continues."""
        return self._ranks - self._leader.view.ranks

    def take_running(self) -> Collection[int]:
        """None: these notices are for the job's membership."""
        return ()

    def exclude(self, peer: int) -> None:
        """The job's membership has done so."""


class FollowingMembership(Membership):
    """The membership of one engine among some of the job's ranks.

    Args:
        links: of this rank.
        channel: for its votes; nothing else uses it.
        leader: the job's membership.
        nodes: with which it begins; equal on all their ranks.

    Attributes:
        wire: carries its votes.
    """

    def __init__(self, links: Links, channel: int, leader: Membership, nodes: Nodes) -> None:
        first = View(0, nodes)
        self.wire, self._leader = FollowingWire(links, channel, leader, first.ranks), leader
        super().__init__(self.wire, first, leader.clock, PACE)

    def waited(self, since: float) -> None:
        """The job's membership decides about ranks whose programs have ended."""
        self._leader.waited(since)

    def poll(self) -> None:
        """As that of the job, whose failure is this one's too."""
        self.failure = self.failure or self._leader.failure
        if not self.failure and self.wire.rank in self._leader.view.ranks:
            super().poll()
