"""Lets the ranks of a node agree on whether they pass their shards to each other.

They do so by the node's collective between GPUs, and when a new node gets the method's state.

A collective that one rank has begun must be joined by all others. But when another node is lost,
each rank drops its round at a different moment, and some never begin it. So a rank sends its
siblings a vote ``(view, n)`` when its shard of the view's n-th gather is final, and ``(view, 0)``
when it enters a view. These messages keep their order, on a wire that outlives all views.

Every rank that has voted therefore finds the same outcome. Either all siblings have sent the same
vote, and all complete the broadcasts, also in a later view. Or one has gone on to a later view
without that vote, and no rank begins them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Literal

import numpy as np

from gossip_hvd.failures.waits import Subject
from gossip_hvd.transport import Wire
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

TAG = tag_of("vote", 0, 0, 1)

Outcome = Literal["open", "agreed", "objected", "abandoned"]
"""``"objected"`` if all ranks have voted, and one of them cannot take part in this way."""


class ShardVotes:
    """One rank's part in the votes of its node; one vote is open at a time.

    Attributes:
        exchange: has the messages that are under way.
        finish: completes the broadcasts of the last vote, if the node's ranks begin them.
    """

    def __init__(self, wire: Wire, siblings: Sequence[int]) -> None:
        self.exchange = Exchange(wire, 0, 0, gated=False)
        self.finish: Callable[[], Iterator[Subject]] | None = None
        self._view = self._count = 0
        self._mine = 0, 0, False
        self._latest: dict[int, list[int]] = {rank: [] for rank in siblings}
        self._receiving: set[int] = set()

    def enter_view(self, number: int) -> None:
        """Tell the siblings that this rank votes in no earlier view any more."""
        self._view, self._count = number, 0
        self._send(number, 0, 0)

    def vote(self, *, objects: bool) -> None:
        """Tell the siblings that this rank's shard is final, or that it objects."""
        self._count += 1
        self._mine = self._view, self._count, objects
        self._send(*self._mine)

    def poll(self) -> Outcome:
        """Return the outcome of this rank's last vote; later votes of siblings stay unread."""
        *mine, objects = self._mine
        for rank, latest in self._latest.items():
            if latest[:2] < mine and rank not in self._receiving:
                self._receiving.add(rank)
                self.exchange.receive_direct(Message(rank, TAG, np.empty(24, np.uint8)))
        for _, message in self.exchange.poll():
            self._receiving.remove(message.peer)
            self._latest[message.peer] = message.data.view(np.int64).tolist()
        votes = self._latest.values()
        if any(vote[:2] != mine for vote in votes):
            return "abandoned" if any(vote[:2] > mine for vote in votes) else "open"
        return "objected" if objects or any(vote[2] for vote in votes) else "agreed"

    def _send(self, *numbers: int) -> None:
        for rank in self._latest:
            self.exchange.send_direct(
                Message(rank, TAG, np.array(numbers, np.int64).view(np.uint8))
            )
