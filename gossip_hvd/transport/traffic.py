"""Flow control: decides how many bytes one rank may have in flight, in one direction.

Messages wait in queues, whose priority is (round, position). All share one window, as many bytes as
keep the link busy (see ``LinkEstimator``). A queue may have

    share · (window − bytes in flight of older rounds and other positions)

in flight, once no higher priority is waiting. Its share is by bytes among the queues of its own
priority, so that they end together. The bytes of a silent peer stop counting after a timeout, and a
queue with nothing ahead of it may always have one piece in flight. So no order can deadlock, and no
value of the model depends on any of this. Without the window the next round's bytes would take half
of the link from the current round, and steps would be short and long in turn.

Each model on a rank has one ``Traffic`` for its requests and one for its sends, made anew when the
nodes change. The receiver chooses the size of the pieces, and its window paces the link, since a
small send is complete as soon as a socket has it. Every piece that a sender starts passes
``try_reserve`` too, so a limit on sending belongs there; only an all-reduce on a fast link has no
window (``needs_pacing``). ``tests/transport/test_virtual_time.py`` holds steps to the link's bound.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from gossip_hvd.transport import EAGER
from gossip_hvd.transport.estimator import QUEUE_TIME, SHORT_QUEUE_TIME, LinkEstimator

ROUND_TIMEOUT = QUEUE_TIME
"""Seconds after which a silent peer no longer holds up newer rounds."""

ORDER_TIMEOUT = 2.0
"""The longest such time for later positions of its own round; see ``Traffic.order_timeout``."""

ORDER_TIMEOUT_FRACTION = 0.25
"""That timeout, as a fraction of the time which the round's bytes take on the link. With a timeout
of 0, four hosts on slow links take 2 to 4 % longer in virtual time."""

PIECES_PER_WINDOW = 8
"""Messages that fill a link's window: while some travel, the next ones are requested."""

MIN_PIECE_BYTES = 96 << 10
"""Where a piece would take longer than ``SHORT_QUEUE_TIME``, pieces and their limit shrink, down to
so many bytes; Open MPI spreads smaller messages over its idle connections, which start slowly."""

ALL_TO_ALL_PIECE_TIME = 2 * SHORT_QUEUE_TIME
"""Seconds that a piece of an all-to-all may take on the link. If its size followed each peer's
share, many hosts would spend their processors on small pieces, measure a lower bandwidth for it,
and make their pieces smaller still."""

UNPACED_RATE, UNPACED_SECONDS = 30e6, 2.0
"""An all-reduce needs no window on a link of at least so many bytes per second, if a stage takes at
most so long. Pacing would then cost more processor time than it saves on the link; on a slower
link it keeps MPI's handshakes from queueing behind data."""

MIN_PIECES, MAX_PIECES = 2, 32
"""The window holds at least the first number of pieces for each peer, but this rule never raises it
above the second number for all peers together: a tiny share would make the window unlimited."""

UNEVEN_RATIO = 1.25
"""Shares are uneven if one is so many times as large as another."""

SHALLOW_QUEUE = 0.4
"""A fraction of ``QUEUE_TIME``; see ``Sharing.of``. It is tuned on the testbed: virtual time has
neither late polls nor several connections to a peer."""

Flow = tuple[int, int, int]
"""Flight, stage and peer: the key under which bytes in flight count, whatever their position."""


class QueueKey(NamedTuple):
    """Identifies a queue of messages of one peer; the first two fields are its priority.

    Attributes:
        flight: sequence number of their round.
        position: among the segments of an ordered stage, from 1 on; or else 0.
        stage: index in the round. Stages of one round have equal priority and each the whole
            window, since the later one waits for the earlier one of other ranks.
        peer: the other end.
    """

    flight: int
    position: int
    stage: int
    peer: int


class Sharing(NamedTuple):
    """Describes how the peers of a stage share the link.

    Attributes:
        smallest: the smallest share that a peer has.
        uneven: whether shares are uneven; then pieces are small, so that each share has one.
        depth: how long bytes may wait in the network, as a fraction of ``QUEUE_TIME``.
        timeout: seconds after which a silent peer no longer holds up later positions.
        all_to_all: whether more than two ranks exchange equal shares with each other, as in a mean.
    """

    smallest: float = 1.0
    uneven: bool = False
    depth: float = 1.0
    timeout: float = ORDER_TIMEOUT
    all_to_all: bool = False

    @classmethod
    def of(
        cls, loads: Collection[int], order_timeout: float, *, all_to_all: bool = False
    ) -> Sharing:
        """Choose the sharing for peers with so many bytes to move; in order, given a timeout.

        TCP shares what is in flight equally, so an order or uneven shares need a shallow queue.
        """
        if order_timeout:
            return cls(depth=SHALLOW_QUEUE if len(loads) > 1 else 1.0, timeout=order_timeout)
        smallest = min(loads) / sum(loads)
        if max(loads) > UNEVEN_RATIO * min(loads):
            return cls(smallest, uneven=True, depth=SHALLOW_QUEUE)
        return cls(smallest, all_to_all=all_to_all and len(loads) > 1)


ONE_PEER = Sharing()


class Traffic:
    """Limits the bytes in flight: those requested and not yet received, or being sent.

    Args:
        limit: of the bytes in flight; if it adapts, its smallest value. One message of each peer is
            always allowed. None for no limit.
        piece: bytes that are requested as one message; if it adapts, their smallest number. None
            for whole chunks.
        adapts: whether both follow what the link moves, and the shares of the peers.
        clock: seconds.

    Attributes:
        link: as it has been measured.
        clock: as given.
        in_flight: bytes, of all flights and peers.
    """

    def __init__(
        self,
        limit: int | None = None,
        piece: int | None = None,
        *,
        adapts: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._limit, self._piece, self._adapts = limit, piece, adapts
        self.link, self.clock, self._measures = LinkEstimator(), clock, True
        self._waiting_flights: list[int] = []
        self._in_flight: Counter[Flow] = Counter()
        self.in_flight = 0
        self._moved_at: dict[Flow, float] = {}
        # One thread may finish a flight while another moves the next.
        self._lock = threading.Lock()

    @property
    def credit(self) -> float:
        """Bytes that a stage may send to all its peers before they have requested them."""
        return self.link.credit if self._adapts else 0.0

    @property
    def max_fused_bytes(self) -> int:
        """Bytes of the largest fused message, which is never cut; 0 if pieces have no size."""
        return round((self._piece or 0) * self._size_factor)

    @property
    def _size_factor(self) -> float:
        """The factor of at most 1 by which the given sizes shrink on a slow link."""
        if not (self._adapts and self._piece and self.link.rate):
            return 1.0
        size = (
            EAGER
            if self.link.short_queue
            else max(MIN_PIECE_BYTES, SHORT_QUEUE_TIME * self.link.rate)
        )
        return min(1.0, size / self._piece)

    def needs_pacing(self, nbytes: int) -> bool:
        """Return whether a stage of an all-reduce that receives so many bytes needs the window."""
        rate = self.link.rate
        return not self._adapts or rate < UNPACED_RATE or nbytes > rate * UNPACED_SECONDS

    def use_estimator_of(self, receiving: Traffic) -> None:
        """Use the receiving side's estimates, since a send is complete before it has travelled."""
        self.link, self._measures = receiving.link, False

    def piece_size(self, nbytes: int, share: float, sharing: Sharing = ONE_PEER) -> int:
        """Return how many of ``nbytes`` to request now from a peer with this share of the link."""
        if self._piece is None:
            return nbytes
        largest = self.max_fused_bytes
        if self._adapts and not self.link.short_queue:
            smallest = self._smallest_piece(largest, sharing)
            pieces = self._pieces_in_share(share, sharing)
            largest = max(smallest, round(self.link.window * share / pieces))
        count = -(-nbytes // largest)
        return -(-nbytes // max(1, count))

    def _smallest_piece(self, given: int, sharing: Sharing) -> int:
        """Return the size below which a small share of the window does not shrink a piece."""
        if sharing.uneven:
            return min(given, EAGER)
        if sharing.all_to_all and not self.link.credit:
            return max(given, round(ALL_TO_ALL_PIECE_TIME * self.link.rate))
        return given

    def _pieces_in_share(self, share: float, sharing: Sharing) -> int:
        """Return how many pieces fill a peer's share of the window.

        Each piece costs processor time, so equal peers divide ``PIECES_PER_WINDOW`` among them.
        On a link with latency that would save little, since all data travel in small fragments.
        """
        if sharing.uneven or self.link.credit:
            return PIECES_PER_WINDOW
        return max(MIN_PIECES, math.ceil(share * PIECES_PER_WINDOW))

    def order_timeout(self, nbytes: int) -> float:
        """Return for how long a silent peer may hold up the others, in a round of so many bytes.

        On a slow link, nodes drift apart by a part of a round without being late, and rounds out
        of order would keep them apart. But the order saves only a part of the time for which bytes
        wait for the window, so a peer is waited for only that long. The result is 0 if all
        bytes fit into the smallest window: then no peer waits for another.
        """
        excess = nbytes - (self._limit or 0) * self._size_factor
        if excess <= 0:
            return 0.0
        if not self.link.rate:
            return ORDER_TIMEOUT
        seconds = ORDER_TIMEOUT_FRACTION * excess / self.link.rate
        return min(ORDER_TIMEOUT, self.link.latency + seconds)

    def is_silent(self, queue: QueueKey, timeout: float) -> bool:
        """Return whether the bytes in flight of a queue's peer have not moved for so long."""
        moved_at = self._moved_at.get((queue.flight, queue.stage, queue.peer), math.inf)
        return self.clock() > moved_at + timeout

    def add_waiting_stage(self, flight: int) -> None:
        """Record that a stage of ``flight`` has messages to start; newer flights yield to it."""
        with self._lock:
            self._waiting_flights.append(flight)

    def remove_waiting_stage(self, flight: int) -> None:
        """Record that a stage has started all its messages; once for each stage that was added."""
        with self._lock:
            self._waiting_flights.remove(flight)

    def try_reserve(
        self,
        queue: QueueKey,
        share: float,
        nbytes: int,
        sharing: Sharing = ONE_PEER,
        *,
        first: bool = True,
    ) -> bool:
        """Count ``nbytes`` more as in flight if the window allows it; return whether it does.

        Args:
            queue: from which they come.
            share: of the window, among the queues of its priority; 0 to 1.
            nbytes: of the piece.
            sharing: of all peers of its stage.
            first: whether no earlier position of its stage is waiting.
        """
        with self._lock:
            now = self.clock()
            if not self._window_allows(queue, share, nbytes, sharing, first, now):
                return False
            self._count_in_flight(queue, nbytes, now, sharing.timeout)
            return True

    def reserve(self, queue: QueueKey, nbytes: int) -> None:
        """Count ``nbytes`` more as in flight, whatever the window allows."""
        with self._lock:
            self._count_in_flight(queue, nbytes, self.clock(), ORDER_TIMEOUT)

    def _count_in_flight(self, queue: QueueKey, nbytes: int, now: float, timeout: float) -> None:
        flow = queue.flight, queue.stage, queue.peer
        if self._measures:
            self.link.note_sender(queue.flight, queue.peer)
            if not self._in_flight:
                self.link.begin_sample(now)
        self._in_flight[flow] += nbytes
        self.in_flight += nbytes
        if now <= self._moved_at.get(flow, now) + timeout:  # A straggler delays once.
            self._moved_at[flow] = now

    def end_reservation(self, queue: QueueKey, nbytes: int, since: float, queued: int = 0) -> None:
        """Record that ``nbytes`` have arrived or have been sent.

        They were in flight ``since`` that time, as the last of ``queued`` bytes.
        """
        with self._lock:
            now, flow = self.clock(), (queue.flight, queue.stage, queue.peer)
            self._moved_at[flow] = now
            self._in_flight[flow] -= nbytes
            self.in_flight -= nbytes
            if not self._in_flight[flow]:
                del self._in_flight[flow], self._moved_at[flow]
            if self._measures:
                self.link.note_arrival(nbytes, since, now, queued=queued, last=not self._in_flight)

    def _window_allows(
        self, queue: QueueKey, share: float, nbytes: int, sharing: Sharing, first: bool, now: float
    ) -> bool:
        if (window := self._limit) is None:
            return True
        mine = self._in_flight.get((queue.flight, queue.stage, queue.peer), 0)
        ahead = self._bytes_ahead(queue, now, sharing.timeout) if self.in_flight > mine else 0
        if not (mine or ahead):
            return True
        if self._adapts:
            factor = self._size_factor
            piece = round((self._piece or 0) * factor) or nbytes
            window = self._adaptive_window(round(window * factor), piece, sharing)
        first = first and queue.flight <= min(self._waiting_flights, default=queue.flight)
        return first and mine + nbytes <= round((window - ahead) * share)

    def _bytes_ahead(self, queue: QueueKey, now: float, timeout: float) -> int:
        """Return the bytes in flight of older rounds and other positions, without silent peers."""
        ahead = 0
        for flow, nbytes in self._in_flight.items():
            flight, _, peer = flow
            older = flight < queue.flight
            if older or (queue.position and flight == queue.flight and peer != queue.peer):
                silent = now > self._moved_at[flow] + (ROUND_TIMEOUT if older else timeout)
                ahead += 0 if silent else nbytes
        return ahead

    def _adaptive_window(self, min_window: int, piece: int, sharing: Sharing) -> int:
        """Return the bytes in flight that keep the link busy, and give each peer its share."""
        if self.link.short_queue:
            return max(MIN_PIECES * piece, self.link.window)
        fewest = min(MIN_PIECES / sharing.smallest, MAX_PIECES)
        # With uneven shares one small piece is enough for the smallest, so the queue stays short.
        fair = fewest * self._smallest_piece(piece, sharing) / (MIN_PIECES if sharing.uneven else 1)
        depth = sharing.depth
        return round(max(depth * min_window, self.link.window_for(depth * QUEUE_TIME), fair))
