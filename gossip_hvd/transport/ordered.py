"""Flow control for a round whose segments become ready one after the other, as during backward.

In each segment a node has one sender and one receiver. So if all nodes transfer the segments in the
same order, every link carries one transfer at a time, at its full rate. Receivers request in this
order, and senders keep a receiver that is ahead from slowing down one that is behind. Both give up
the order after a timeout, so a straggler stops nobody else for long.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from gossip_hvd.transport.flows import Flows, Message, Piece
from gossip_hvd.transport.traffic import ONE_PEER, QUEUE, Sharing, Traffic, Turn

ALL = -1
"""The one queue of all peers."""

RECEIVER_TIMEOUT = 2.0
"""Seconds after which a receiver turns to other peers. On slow links nodes drift apart by half a
second without being late, and rounds out of order would keep them apart."""

SENDER_TIMEOUT = 4 * QUEUE
"""Seconds for which a sender waits for the next request of a receiver that is behind."""


class OrderedRequests(Flows):
    """All peers have one queue and one window, until nothing arrives for ``RECEIVER_TIMEOUT``."""

    def __init__(self, turn: Turn, peers: Sequence[int], traffic: Traffic) -> None:
        super().__init__(turn, peers, traffic)
        self._ordered, self._moved_at = True, math.inf

    def release(self, go: Callable[[Piece], None]) -> None:
        """See ``Flows``."""
        if self._ordered and self._traffic.clock() > self._moved_at + RECEIVER_TIMEOUT:
            self._ordered = False
            for message, size in self._queues.pop(ALL):
                self.add(message, size)
        super().release(go)

    def over(self, piece: Piece) -> bool:
        """See ``Flows``."""
        whole = super().over(piece)
        self._moved_at = self._traffic.clock() if self._traffic.in_flight else math.inf
        return whole

    def _queue_of(self, message: Message) -> int:
        return ALL if self._ordered else message.peer

    def _shares(self) -> tuple[Sharing, Mapping[int, float]]:
        return (ONE_PEER, {ALL: 1.0}) if self._ordered else super()._shares()

    def _cut(self, message: Message, nbytes: int) -> Piece:
        self._moved_at = self._traffic.clock()
        return super()._cut(message, nbytes)


class OrderedSends(Flows):
    """A message waits while an older one is partly sent; only receivers limit the bytes."""

    def __init__(self, turn: Turn, peers: Sequence[int], clock: Callable[[], float]) -> None:
        super().__init__(turn, peers, Traffic(clock=clock))
        self._places: dict[Message, int] = {}
        self._partly_sent: dict[Message, float] = {}

    def weigh(self, message: Message) -> None:
        """See ``Flows``; messages come in their order."""
        super().weigh(message)
        self._places[message] = len(self._places)

    def _waits(self, message: Message) -> bool:
        place, since = self._places[message.parts[0]], self._traffic.clock() - SENDER_TIMEOUT
        return any(
            other.peer != message.peer and self._places[other] < place and moved > since
            for other, moved in self._partly_sent.items()
        )

    def _cut(self, message: Message, nbytes: int) -> Piece:
        piece = super()._cut(message, nbytes)
        if message.begun < message.data.nbytes:
            self._partly_sent[message] = piece.since
        else:
            self._partly_sent.pop(message, None)
        return piece
