"""The scheduler of a link: which bytes of one rank may be in flight, in one direction.

Messages wait in queues, whose priority is (round, position). All share one window, as many bytes as
keep the link busy (see ``Link``). A queue may have

    part · (window − bytes in flight of older rounds and other positions)

in flight, once no higher priority is waiting. Its part is by bytes among the queues of its own
priority, so that they end together. The bytes of a silent peer stop counting after a timeout, and a
queue with nothing ahead of it may always have one piece in flight. So no order can deadlock.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from gossip_hvd.transport import EAGER
from gossip_hvd.transport.estimator import QUEUE, SLOW, Link

LATE = QUEUE
"""Seconds after which a silent peer no longer holds up newer rounds."""

ORDER_TIMEOUT = 2.0
"""The same for later positions of its own round. On slow links nodes drift apart by half a second
without being late, and rounds out of order would keep them apart."""

PIECES = 8
"""Messages that fill a link's window: while some travel, the next ones are requested."""

SMALLEST = 96 << 10
"""Where a piece would take longer than ``SLOW``, pieces and their limit shrink, down to so many
bytes; Open MPI spreads smaller messages over its idle connections, which start slowly."""

FEWEST, MOST = 2, 32
"""Messages in flight of each peer, and the most that this gives all peers."""

UNEVEN = 1.25
"""Parts are uneven if one is so many times as large as another."""

SHALLOW, HALF, DEEP = 0.4, 0.5, 3.0
"""Multiples of ``QUEUE``; see ``Sharing.of``."""

Flow = tuple[int, int, int]
"""Flight, stage and peer."""


class Queue(NamedTuple):
    """Messages of one peer that travel one after the other; the first two fields are its priority.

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

    @property
    def flow(self) -> Flow:
        """Where its bytes in flight count; a stage may have thousands of positions."""
        return self.flight, self.stage, self.peer


class Sharing(NamedTuple):
    """How the peers of a stage share the link.

    Attributes:
        smallest: the smallest part that a peer has.
        uneven: whether parts are uneven; then pieces are small, so that each part has one.
        depth: how long bytes may wait in the network, as a multiple of ``QUEUE``.
    """

    smallest: float = 1.0
    uneven: bool = False
    depth: float = 1.0

    @classmethod
    def of(cls, loads: Collection[int], *, ordered: bool) -> Sharing:
        """For peers with so many bytes.

        TCP shares what is in flight equally, so an order or uneven parts need a shallow queue. An
        ordered stage with one peer delays nothing, and its polls compete with backward for a core.
        """
        if ordered:
            return cls(depth=SHALLOW if len(loads) > 1 else DEEP)
        uneven = max(loads) > UNEVEN * min(loads)
        return cls(min(loads) / sum(loads), uneven, HALF if uneven else 1.0)


ONE_PEER = Sharing()


class Traffic:
    """Bytes in flight: asked for and not yet received, or being sent.

    Args:
        limit: of the bytes in flight; if it adapts, its smallest value. One message of each peer is
            always allowed. None for no limit.
        piece: bytes that are requested as one message; if it adapts, their smallest number. None
            for whole chunks.
        adapts: whether both follow what the link moves, and the parts of the peers.
        clock: seconds.

    Attributes:
        link: as it has been measured.
        clock: as given.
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
        self.link, self.clock, self._measures = Link(), clock, True
        self._waiting: list[int] = []
        self._in_flight: Counter[Flow] = Counter()
        self._moved_at: dict[Flow, float] = {}
        # One thread may finish a flight while another moves the next.
        self._lock = threading.Lock()

    @property
    def credit(self) -> float:
        """Bytes that a stage may send to all its peers before they have requested them."""
        return self.link.credit if self._adapts else 0.0

    @property
    def in_flight(self) -> int:
        """Bytes, of all flights and peers."""
        with self._lock:
            return self._in_flight.total()

    @property
    def whole(self) -> int:
        """Bytes of the largest fused message, which is never cut; 0 where no size is known."""
        return round((self._piece or 0) * self._shrunk)

    @property
    def _shrunk(self) -> float:
        """The part of the given sizes that suits the measured bandwidth."""
        if not (self._adapts and self._piece and self.link.rate):
            return 1.0
        size = EAGER if self.link.short_queue else max(SMALLEST, SLOW * self.link.rate)
        return min(1.0, size / self._piece)

    def follow(self, receiving: Traffic) -> None:
        """Use the other direction's measurement: a send is complete before it has travelled."""
        self.link, self._measures = receiving.link, False

    def piece(self, nbytes: int, part: float, sharing: Sharing = ONE_PEER) -> int:
        """How many of ``nbytes`` to request now from a peer that has this part of the link."""
        if self._piece is None:
            return nbytes
        largest = self.whole
        if self._adapts and not self.link.short_queue:
            least = min(largest, EAGER) if sharing.uneven else largest
            largest = max(least, round(self.link.window * part / PIECES))
        count = -(-nbytes // largest)
        return -(-nbytes // max(1, count))

    def begin(self, flight: int) -> None:
        """Note that a stage of ``flight`` has messages to move."""
        with self._lock:
            self._waiting.append(flight)

    def all_begun(self, flight: int) -> None:
        """Note that none of them waits any more; once for each ``begin``."""
        with self._lock:
            self._waiting.remove(flight)

    def take(
        self,
        queue: Queue,
        part: float,
        nbytes: int,
        sharing: Sharing = ONE_PEER,
        *,
        first: bool = True,
    ) -> bool:
        """Whether ``nbytes`` more may be in flight now; if so, they count from now on.

        Args:
            queue: from which they come.
            part: of the window, among the queues of its priority; 0 to 1.
            nbytes: of the piece.
            sharing: of all peers of its stage.
            first: whether no earlier position of its stage is waiting.
        """
        with self._lock:
            now, flow = self.clock(), queue.flow
            if not self._allows(queue, part, nbytes, sharing, first, now):
                return False
            if self._measures and not self._in_flight:
                self.link.begin(now)
            self._in_flight[flow] += nbytes
            if now <= self._moved_at.get(flow, now) + ORDER_TIMEOUT:  # A straggler delays once.
                self._moved_at[flow] = now
            return True

    def give_back(self, queue: Queue, nbytes: int, since: float, queued: int = 0) -> None:
        """Note that ``nbytes`` have arrived or have been sent.

        They were in flight ``since`` that time, as the last of ``queued`` bytes.
        """
        with self._lock:
            now, flow = self.clock(), queue.flow
            self._moved_at[flow] = now
            self._in_flight[flow] -= nbytes
            if not self._in_flight[flow]:
                del self._in_flight[flow], self._moved_at[flow]
            if self._measures:
                self.link.arrived(nbytes, since, now, queued=queued, last=not self._in_flight)

    def _allows(
        self, queue: Queue, part: float, nbytes: int, sharing: Sharing, first: bool, now: float
    ) -> bool:
        if (window := self._limit) is None:
            return True
        mine, ahead = self._in_flight[queue.flow], self._ahead(queue, now)
        if not (mine or ahead):
            return True
        if self._adapts:
            window = self._adapted(round(window * self._shrunk), self.whole or nbytes, sharing)
        first = first and queue.flight == min(self._waiting)
        return first and mine + nbytes <= round((window - ahead) * part)

    def _ahead(self, queue: Queue, now: float) -> int:
        """Bytes in flight of older rounds and of other positions, but for silent peers."""
        ahead = 0
        for flow, nbytes in self._in_flight.items():
            flight, _, peer = flow
            older = flight < queue.flight
            if older or (queue.position and flight == queue.flight and peer != queue.peer):
                silent = now > self._moved_at[flow] + (LATE if older else ORDER_TIMEOUT)
                ahead += 0 if silent else nbytes
        return ahead

    def _adapted(self, least: int, piece: int, sharing: Sharing) -> int:
        """Bytes in flight that keep the link busy, and give each peer its part."""
        if self.link.short_queue:
            return max(FEWEST * piece, self.link.window)
        fewest = min(FEWEST / sharing.smallest, MOST)
        fair = fewest * (HALF * min(piece, EAGER) if sharing.uneven else piece)
        depth = sharing.depth
        return round(max(min(1, depth) * least, self.link.holds(depth * QUEUE), fair))
