"""Estimates one rank's bandwidth and latency from the messages that arrive; no clock of its own.

A link stays busy if the requests that are in flight cover

    window = bandwidth · (TRIPS · latency + QUEUE) ,

where ``latency`` is the round-trip time. More would only wait in queues, in front of urgent
messages. A straggler makes a link seem slower than it is, so a higher bandwidth is believed at
once, and a lower one little by little.

The wire measures the round trip while the link is idle. If it grows later, the window is too small,
and requests take longer than the bytes in flight can explain. Then their time is taken for the
latency. If the larger window does not help, it was the bandwidth that fell.
"""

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

UNEXPLAINED = 1.5
"""A request is slow if it takes so many times as long as the bytes in flight need."""

FADING = 0.95
"""The part of a rise in latency that is left after each sample."""


class Link:
    """The bandwidth and latency of a link, in samples of the time in which messages are awaited.

    Attributes:
        rate: bytes per second; 0 until something has arrived.
        round_trip: seconds, as the wire has measured them.
    """

    def __init__(self) -> None:
        self.rate = self.round_trip = 0.0
        self._assumed, self._best, self._risen = ASSUMED, 0.0, 0.0
        self._since, self._moved = 0.0, 0
        self._slow_since, self._slow_rate = math.inf, 0.0

    @property
    def latency(self) -> float:
        """Seconds from a request to its data, if nothing waits in a queue."""
        return max(self.round_trip, self._risen)

    @property
    def bandwidth_delay(self) -> float:
        """Bytes that the link carries during one round trip."""
        return max(self.rate, self._assumed) * self.latency

    @property
    def credit(self) -> float:
        """Bytes that a stage may send before its first request can have arrived."""
        return self.bandwidth_delay if self.round_trip >= FAR else 0.0

    @property
    def window(self) -> int:
        """Bytes in flight that keep it busy."""
        return self.holds(QUEUE)

    def holds(self, queue: float) -> int:
        """Bytes in flight if they wait in queues for so many seconds."""
        return round(TRIPS * self.bandwidth_delay + self.rate * queue)

    def begin(self, now: float) -> None:
        """Begin a sample."""
        self._since, self._moved = now, 0

    def arrived(self, nbytes: int, asked: float, now: float, *, queued: int, last: bool) -> None:
        """Count a message.

        Args:
            nbytes: its size.
            asked: when it was requested.
            now: when it has arrived.
            queued: bytes that were in flight when it was requested, its own included.
            last: whether no other message is awaited.
        """
        self._moved += nbytes
        self._follow_latency(asked, now, queued)
        passed = now - self._since
        # A whole window may arrive at once, so a sample lasts for several.
        if passed >= 4 * (self.latency + QUEUE):
            self._sampled(self._moved / passed)
            self.begin(now)
        elif last:  # Slow links, too, let a short burst pass; and some data come unrequested.
            sample = self._moved / max(passed, QUEUE / 4, self.latency)
            self.rate, self._best = max(sample, self.rate), max(sample, self._best)

    def _sampled(self, rate: float) -> None:
        if rate < self._slow_rate / KEPT:
            self.rate, self._risen = rate, 0.0
        self.rate, self._best = max(rate, KEPT * self.rate), max(rate, self._best)
        self._assumed *= KEPT
        self._risen *= FADING
        self._slow_rate = 0.0

    def _follow_latency(self, asked: float, now: float, queued: int) -> None:
        """Raise the latency after two windows of slow requests; a straggler delays only one."""
        trip = now - asked
        if not self.credit:  # Otherwise the data may have been on their way already.
            self._risen = min(self._risen, trip)
        explained = max(queued / self._best, self.latency) if self._best else math.inf
        if trip <= max(UNEXPLAINED * explained, QUEUE / 4):
            self._slow_since = math.inf
        elif asked < self._slow_since:
            self._slow_since = min(self._slow_since, now)
        else:
            self._risen, self._slow_rate = min(trip, LONGEST_TRIP), queued / trip
            self._best, self._slow_since = 0.0, math.inf
            self.begin(now)
