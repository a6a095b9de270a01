"""How much of one rank's data is under way at once, in one direction, over all its exchanges.

If a link carries two rounds at the same time, both are slow, also the older one, which is needed
first. So the oldest flight may have as many bytes in flight as keep the link busy (see ``Link``),
and once it has begun all its messages, the next flight has what it leaves free. Until then a newer
flight may use the link only while the older ones have nothing in flight, or have received nothing
for ``LATE`` seconds; then it has one message of each peer in flight. Within a flight each peer has
its own part of the limit, so that a late peer does not delay the others, and the transfers with all
peers end together.

If parts are *uneven*, the smallest must still be a few messages: then messages are smaller, and
queues ``SHORTER``. On a congested link both are as small as they can be; see ``Link.short_queue``.
"""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from gossip_hvd.transport import EAGER, FAR

QUEUE = 0.05
"""Seconds for which bytes may wait in queues; much longer than the time between two polls."""

TRIPS = 8
"""Round trips that a window lasts. A request waits behind the data that its own rank sends, so the
link pauses for half a round trip in each window."""

LONGEST_TRIP = 0.5
"""Seconds; a message that takes longer has waited for its sender, not for the link."""

KEPT = 0.75
"""The part of the bandwidth that is left after a sample in which the link was much slower."""

ASSUMED = 125e6
"""Bytes per second of a link with latency until it is measured: TCP's slow start is the limit."""

UNEXPLAINED, UNEXPLAINED_SHORT = 1.5, 1.2
"""A request is slow if it takes so many times as long as the bytes in flight need. A short queue
has less in reserve."""

SLOW_WINDOWS = 16
"""So many windows of slow requests in a row show that the latency has risen."""

FADING = 0.98
"""The part of a rise in latency that is left after each sample."""

LATE = 0.05
"""Seconds without a message after which a flight's peers are taken to be late."""

PIECES = 8
"""Messages that fill a link's window: while some travel, the next ones are requested."""

SLOW, SMALLEST = 0.01, 96 << 10
"""Where a piece would take longer than so many seconds, pieces and their limit shrink, down to so
many bytes; Open MPI spreads smaller messages over its idle connections, which start slowly."""

LOW_RATE = 40e6
"""Bytes per second up to which the processor keeps a link busy with messages of ``EAGER`` bytes."""

CONGESTED_FOR = 2.0
"""Seconds for which a link counts as congested after a whole sample below that rate."""

PROMPT = SLOW / 4
"""Seconds between two polls from which a short queue may run empty."""

FEWEST, MOST = 2, 32
"""Messages in flight of each peer, and the most that this gives all peers."""

UNEVEN = 1.25
"""Parts are uneven if one is so many times as large as another."""

SHORTER = 2
"""How many times less is in flight then; the smallest part has one message."""

Turn = tuple[int, int]
"""Flight and stage. Stages of one flight may overlap; then each has the whole limit, since the
later one waits for the earlier one of other ranks."""


class Sharing(NamedTuple):
    """How the peers of a turn share the link.

    Attributes:
        smallest: the smallest part that a peer has of the turn's bytes.
        uneven: whether parts are uneven.
        windows: how many of the link's windows may be in flight.
    """

    smallest: float
    uneven: bool
    windows: float = 1


ONE_PEER = Sharing(1.0, uneven=False)


class Link:
    """Estimates bandwidth and latency from the messages that arrive; it has no clock of its own.

    A link stays busy if the requests that are in flight cover

        window = bandwidth · (TRIPS · latency + QUEUE) ,

    where ``latency`` is the round-trip time. More would only wait in queues, in front of urgent
    messages. A straggler makes a link seem slower than it is, so a higher bandwidth is believed at
    once, and a lower one little by little.

    The wire measures the round trip while the link is idle. If it grows later, the window is too
    small, and requests take longer than the bytes in flight can explain. Then their time is taken
    for the latency. If the larger window does not help, it was the bandwidth that fell.

    Ranks that use one uplink at the same time each measure their own part of its bandwidth, so
    their windows add up to that of the uplink. Until then each assumes an equal part.

    Attributes:
        rate: bytes per second; 0 until something has arrived.
        sharers: how many ranks use it at the same time.
        round_trip: seconds, as the wire has measured them.
    """

    def __init__(self) -> None:
        self.rate = self.round_trip = 0.0
        self.sharers = 1
        self._assumed, self._best, self._former, self._risen = ASSUMED, 0.0, 0.0, 0.0
        self._since, self._moved, self._from_idle = 0.0, 0, True
        self._slow_windows, self._slow_since, self._slow_rate = 0, -math.inf, 0.0
        self._arrived_at = self._congested_until = self._long_queue_until = -math.inf
        self._polled_at, self._unpolled = -math.inf, 0.0

    @property
    def congested(self) -> bool:
        """Whether it is slow, has no latency, and has lately been busy without a pause."""
        return self._arrived_at < self._congested_until and self.latency < FAR

    @property
    def short_queue(self) -> bool:
        """Whether the window lasts only ``SLOW`` seconds, in messages that need no handshake.

        A longer queue delays the acknowledgments of the other direction, which BBR then slows down.
        But behind a peer's long queue a short window would starve, so both ends must be congested.
        """
        return self.congested and self._arrived_at > self._long_queue_until

    def polled(self, now: float) -> None:
        """Note a poll. If polls wait for a core, the processor may be the limit, not the link."""
        pause, self._polled_at = now - max(self._polled_at, self._since), now
        self._unpolled += pause if pause > PROMPT else 0.0
        if self._unpolled > QUEUE:
            self._congested_until = -math.inf

    def requested(self, now: float, *, congested: bool) -> None:
        """Note a peer's request, and what it says of that peer's link."""
        if not congested:
            self._long_queue_until = now + 4 * QUEUE

    @property
    def latency(self) -> float:
        """Seconds from a request to its data, if nothing waits in a queue."""
        return max(self.round_trip, self._risen)

    @property
    def bandwidth_delay(self) -> float:
        """Bytes that the link carries during one round trip."""
        return max(self.rate * self.latency, self._assumed * self.round_trip / self.sharers)

    @property
    def credit(self) -> float:
        """Bytes that a stage may send before its first request can have arrived."""
        return self.bandwidth_delay if self.round_trip >= FAR else 0.0

    @property
    def window(self) -> int:
        """Bytes in flight that keep it busy."""
        return self.holds(SLOW if self.short_queue else QUEUE)

    def holds(self, queue: float) -> int:
        """Bytes in flight if they wait in queues for so many seconds."""
        return round(TRIPS * self.bandwidth_delay + self.rate * queue)

    def begin(self, now: float, *, idle: bool = True) -> None:
        """Begin a sample; ``idle`` if nothing is in flight."""
        if idle and self.short_queue and now < self._arrived_at + SLOW:
            return  # So small a window often arrives in one poll; that is no pause.
        self._since, self._moved, self._from_idle = now, 0, idle
        self._unpolled = 0.0

    def arrived(self, nbytes: int, asked: float, now: float, *, queued: int, last: bool) -> None:
        """Count a message.

        Args:
            nbytes: its size.
            asked: when it was requested.
            now: when it has arrived.
            queued: bytes that were in flight when it was requested, its own included.
            last: whether no other message is awaited.
        """
        self._moved, self._arrived_at = self._moved + nbytes, now
        self._follow_latency(nbytes, asked, now, queued)
        passed = now - self._since
        # A whole window may arrive at once, so a sample lasts for several.
        if passed >= 4 * (self.latency + QUEUE):
            self._sampled(self._moved / passed)
            congested = self.rate < LOW_RATE and self._unpolled <= QUEUE
            self._congested_until = now + CONGESTED_FOR if congested else -math.inf
            self.begin(now, idle=False)
        elif last and self._from_idle and not self.short_queue:
            # Slow links, too, let a short burst pass; and some data come unrequested.
            sample = self._moved / max(passed, QUEUE / 4, self.latency)
            self.rate, self._best = max(sample, self.rate), max(sample, self._best)

    def _sampled(self, rate: float) -> None:
        if rate < self._slow_rate / KEPT:
            self.rate, self._former, self._risen = rate, 0.0, 0.0
        self.rate, self._best = max(rate, KEPT * self.rate), max(rate, self._best)
        self._assumed *= KEPT
        self._risen *= FADING
        self._slow_rate = 0.0

    def _follow_latency(self, nbytes: int, asked: float, now: float, queued: int) -> None:
        """Raise the latency after ``SLOW_WINDOWS`` windows of slow requests.

        A straggler delays only one window, and a sender with two receivers is slow for a few.
        Any request that is answered sooner lowers the latency again.
        """
        trip = now - asked
        if self.rate and not self.credit:  # With a credit the data may have been on their way.
            own = nbytes / max(self.rate, self._former)  # The rate has fallen with the window.
            self._risen = min(self._risen, max(0.0, trip - own))
        explained = max(queued / self._best, self.latency) if self._best else math.inf
        factor = UNEXPLAINED_SHORT if self.short_queue else UNEXPLAINED
        if trip <= max(factor * explained, QUEUE / 4):
            self._slow_windows, self._slow_since = 0, -math.inf
        elif asked >= self._slow_since:  # It is the first of another window.
            self._slow_windows += 1
            self._slow_since = max(now, asked + 2 * QUEUE)  # Short windows count no sooner.
        if self._slow_windows >= SLOW_WINDOWS:
            self._risen, self._slow_rate = min(trip, LONGEST_TRIP), queued / trip
            self._former, self._best, self._slow_windows = self._best, 0.0, 0
            self.begin(now, idle=False)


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
        self._waiting: list[Turn] = []
        self._in_flight: Counter[tuple[Turn, int]] = Counter()
        self._moved_at: dict[Turn, float] = {}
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

    def begin(self, turn: Turn) -> None:
        """Note that ``turn`` has messages to move."""
        with self._lock:
            self._waiting.append(turn)

    def all_begun(self, turn: Turn) -> None:
        """Note that none of them waits any more; once for each ``begin``."""
        with self._lock:
            self._waiting.remove(turn)

    def take(
        self, turn: Turn, peer: int, part: float, nbytes: int, sharing: Sharing = ONE_PEER
    ) -> bool:
        """Whether ``nbytes`` more may be in flight now; if so, they count from now on.

        Args:
            turn: to which the message belongs.
            peer: the other end.
            part: this peer's part of the turn's bytes, 0 to 1.
            nbytes: of the message.
            sharing: of all peers of the turn.
        """
        with self._lock:
            now = self.clock()
            if not self._allows(turn, peer, part, nbytes, sharing, now):
                return False
            if self._measures and not self._in_flight:
                self.link.begin(now)
            self._in_flight[turn, peer] += nbytes
            self._moved_at[turn] = now
            return True

    def give_back(self, turn: Turn, peer: int, nbytes: int, since: float, queued: int = 0) -> None:
        """Note that ``nbytes`` have arrived or have been sent.

        They were in flight ``since`` that time, as the last of ``queued`` bytes.
        """
        with self._lock:
            now = self._moved_at[turn] = self.clock()
            self._in_flight[turn, peer] -= nbytes
            if not self._in_flight[turn, peer]:
                del self._in_flight[turn, peer]
                self._moved_at = {other: self._moved_at[other] for other, _ in self._in_flight}
            if self._measures:
                self.link.arrived(nbytes, since, now, queued=queued, last=not self._in_flight)

    def _allows(
        self, turn: Turn, peer: int, part: float, nbytes: int, sharing: Sharing, now: float
    ) -> bool:
        if (limit := self._limit) is None:
            return True
        mine = self._in_flight[turn, peer]
        older = sum(
            moving
            for (other, _), moving in self._in_flight.items()
            if other[0] < turn[0] and self._moved_at[other] >= now - LATE
        )
        if not (mine or older):
            return True
        if self._adapts:
            limit = self._adapted(round(limit * self._shrunk), self.whole or nbytes, sharing)
        oldest = turn[0] == min(self._waiting)[0]
        return oldest and mine + nbytes <= round((limit - older) * part)

    def _adapted(self, least: int, piece: int, sharing: Sharing) -> int:
        """Bytes in flight that keep the link busy, and give each peer its part."""
        if self.link.short_queue:
            return max(FEWEST * piece, self.link.window)
        if sharing.uneven:
            fair = min(1 / sharing.smallest, MOST / SHORTER) * min(piece, EAGER)
            return max(least // SHORTER, self.link.holds(QUEUE / SHORTER), round(fair))
        fewest = min(FEWEST / sharing.smallest, MOST) * piece
        windows = sharing.windows
        return round(max(min(1, windows) * least, windows * self.link.window, fewest))
