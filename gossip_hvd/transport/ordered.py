"""Flow control for a round whose segments become ready one after the other, as during backward.

In each segment a node has one sender and one receiver. So if all nodes transfer the segments in the
same order, every link carries one transfer at a time, at its full rate. Receivers request in this
order, and senders keep a receiver that is ahead from slowing down one that is behind. Both give up
the order after a timeout, so a straggler stops nobody else for long.

Without latency the receivers' window is shorter than a segment, and their requests pace the
senders. With latency it holds many segments, so a sender watches its own sockets.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from gossip_hvd.transport import EAGER, Wire
from gossip_hvd.transport.flows import Flows, Message, Piece
from gossip_hvd.transport.traffic import QUEUE, SLOW, Sharing, Traffic, Turn

ALL = -1
"""The one queue of all peers."""

WINDOWS = 3
"""Of the link, in flight unless requests must pace several senders. The thread that polls competes
with backward for a core, and no other round is under way that a longer queue could delay."""

PACING = 0.4
"""The part of a window in flight if they must: two segments share the link for so long."""

ORDER_TIMEOUT = 2.0
"""Seconds without progress after which a rank turns to other peers. On slow links nodes drift apart
by half a second without being late, and rounds out of order would keep them apart."""

REQUEST_TIMEOUT = 4 * QUEUE
"""Seconds for which a sender waits for the next request of a receiver that is behind."""

BACKLOG = 3 * EAGER
"""Unsent bytes up to which a sender goes on, or as many as take ``SLOW`` seconds. Open MPI uses its
connections in turn, so a longer backlog gathers in the slowest one, and leaves the link idle."""

TRIP_PART = 0.25
"""The backlog may also last this part of a round trip while the peer stays the same, so that TCP
can find a higher bandwidth."""

READING = SLOW / 5
"""Seconds between two readings of the backlog, which take a system call for each socket."""


def ordered_flows(
    turn: Turn, coming: Sequence[int], going: Sequence[int], wire: Wire, asking: Traffic
) -> tuple[Flows, Flows]:
    """The requests and the sends of one stage, whose messages have these peers."""
    requests = OrderedRequests(turn, coming, asking, wire.fragment)
    if wire.fragment:
        return requests, SocketPacedSends(turn, going, wire, asking, requests.places)
    return requests, RequestPacedSends(turn, going, asking.clock)


class OrderedRequests(Flows):
    """All peers have one queue and one window, until nothing arrives for ``ORDER_TIMEOUT``.

    Attributes:
        places: by tag, the order of its messages.
    """

    def __init__(self, turn: Turn, peers: Sequence[int], traffic: Traffic, fragment: int) -> None:
        super().__init__(turn, peers, traffic, fragment)
        self._several = len(set(peers)) > 1
        self._windows = PACING if self._several and not fragment else WINDOWS
        self._ordered, self._moved_at = True, math.inf
        self.places: dict[int, int] = {}

    def weigh(self, message: Message) -> None:
        """See ``Flows``."""
        super().weigh(message)
        self.places.setdefault(message.tag, len(self.places))

    def release(self, go: Callable[[Piece], None]) -> None:
        """See ``Flows``."""
        late = self._traffic.clock() > self._moved_at + ORDER_TIMEOUT
        if late and self._ordered and self._several:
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
        if self._ordered:
            return Sharing(1.0, uneven=False, windows=self._windows), {ALL: 1.0}
        return super()._shares()

    def _cut(self, message: Message, nbytes: int) -> Piece:
        self._moved_at = self._traffic.clock()
        return super()._cut(message, nbytes)


class RequestPacedSends(Flows):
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
        place, since = self._places[message.parts[0]], self._traffic.clock() - REQUEST_TIMEOUT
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


class SocketPacedSends(Flows):
    """Serves the peer of the oldest message, once the bytes for the last peer have left.

    Otherwise the sockets of all peers would share the link, in parts that change with every round.
    BBR paces each by its last part, and so leaves the link idle.

    Args:
        turn: see ``Flows``.
        peers: see ``Flows``.
        wire: what carries the messages.
        asking: the other direction, for its clock and its measurement of the link.
        places: see ``OrderedRequests``. If a sender waited in another order than its receivers,
            they could wait for each other.
    """

    def __init__(
        self, turn: Turn, peers: Sequence[int], wire: Wire, asking: Traffic, places: dict[int, int]
    ) -> None:
        super().__init__(turn, peers, Traffic(clock=asking.clock), wire.fragment)
        self._wire, self._link, self._places = wire, asking.link, places
        self._credit, self._ordered = round(asking.credit), True
        self._open: dict[Message, int] = {}
        self._peer: int | None = None
        self._backlog, self._read_at, self._stuck_since = 0, -math.inf, math.inf

    def weigh(self, message: Message) -> None:
        """See ``Flows``."""
        super().weigh(message)
        self._open[message] = self._places.setdefault(message.tag, len(self._places))

    def allow_on_credit(self, message: Message) -> None:
        """See ``Flows``; the first messages have all the credit."""
        if self._credit > 0:
            stop = min(self._whole_fragments(self._credit), message.data.nbytes)
            self._credit -= stop
            self.allow(message, stop)

    def _waits(self, message: Message) -> bool:
        if not self._ordered:
            return False
        now = self._traffic.clock()
        if now >= self._read_at + READING:
            before, self._backlog, self._read_at = self._backlog, self._wire.backlog(), now
            if self._backlog != before or now < self._stuck_since:
                self._stuck_since = now
        self._ordered = now <= self._stuck_since + ORDER_TIMEOUT
        oldest = min(self._open.values())
        next_peers = (other.peer for other, place in self._open.items() if place == oldest)
        return message.peer not in next_peers or self._backlog > self._enough(message.peer)

    def _enough(self, peer: int) -> float:
        """Unsent bytes up to which this peer gets more."""
        growth = TRIP_PART * self._link.bandwidth_delay if peer == self._peer else 0
        return max(BACKLOG, SLOW * self._link.rate, growth)

    def _cut(self, message: Message, nbytes: int) -> Piece:
        piece = super()._cut(message, nbytes)
        self._peer, self._read_at, self._stuck_since = message.peer, -math.inf, math.inf
        if message.begun == message.data.nbytes:
            del self._open[message]
        return piece
