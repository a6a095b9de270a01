"""What a rank measures of its link: bandwidth, latency and congestion, and so its window."""

from __future__ import annotations

import math

from gossip_hvd.transport import FAR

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

SLOW = QUEUE / 5
"""Seconds of the queue on a congested link, and of a piece on a slow one."""

LOW_RATE = 40e6
"""Bytes per second up to which the processor keeps a link busy with messages of ``EAGER`` bytes."""

CONGESTED_FOR = 2.0
"""Seconds for which a link counts as congested after a whole sample below that rate."""

PROMPT = SLOW / 4
"""Seconds between two polls from which a short queue may run empty."""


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
