"""Estimates the bandwidth, latency and congestion of a link, from which its window follows.

The constants of the short queue (``LinkEstimator.short_queue``) answer to BBR and to late polls.
Virtual time has neither, so judge a change to them by ``python -m benchmarks.curve.compare``.
"""

from __future__ import annotations

import math

from gossip_hvd.transport import FAR

QUEUE_TIME = 0.05
"""Seconds for which bytes may wait in queues; much longer than the time between two polls."""

WINDOW_ROUND_TRIPS = 8
"""Round trips that a window lasts. A request waits behind the data that its own rank sends, so the
link pauses for half a round trip in each window."""

MAX_LATENCY = 0.5
"""Seconds; a message that takes longer has waited for its sender, not for the link."""

RATE_DECAY = 0.75
"""The factor by which the estimated bandwidth falls at most in one sample."""

ASSUMED_RATE = 125e6
"""Bytes per second of a link with latency until it is measured: TCP's slow start is the limit."""

SLOW_FACTOR, SHORT_QUEUE_SLOW_FACTOR = 1.5, 1.2
"""A request counts as slow if it takes so many times as long as the bytes in flight need. The
second factor holds for a short queue, which has less in reserve."""

SLOW_WINDOWS = 16
"""So many windows of slow requests in a row show that the latency has risen."""

LATENCY_DECAY = 0.98
"""The factor by which a measured rise in latency fades in each sample."""

SHORT_QUEUE_TIME = QUEUE_TIME / 5
"""Seconds of the queue on a congested link, and of a piece on a slow one."""

MAX_CONGESTED_RATE = 40e6
"""Bytes per second up to which the processor keeps a link busy with messages of ``EAGER`` bytes."""

CONGESTION_EXPIRY = 2.0
"""Seconds for which a link counts as congested after a whole sample below that rate. Only
whole samples are taken behind a short queue, and a link that has become fast may not fill one."""

MAX_POLL_INTERVAL = SHORT_QUEUE_TIME / 4
"""Seconds between two polls from which a short queue may run empty."""


class LinkEstimator:
    """Estimates bandwidth and latency from the messages that arrive; it has no clock of its own.

    A link stays busy if the requests that are in flight cover

        window = bandwidth · (WINDOW_ROUND_TRIPS · latency + QUEUE_TIME) ,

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
        self._assumed_rate, self._risen_latency = ASSUMED_RATE, 0.0
        # The highest rate since the latency has last risen, and the highest before that.
        self._best_rate = self._former_rate = 0.0
        self._sample_start, self._sample_bytes, self._from_idle = 0.0, 0, True
        self._slow_windows, self._slow_since, self._slow_rate = 0, -math.inf, 0.0
        self._arrived_at = self._congested_until = self._long_queue_until = -math.inf
        self._polled_at, self._unpolled_seconds = -math.inf, 0.0
        self._newest_flight = -1
        # The peers from which data have been requested in that flight, and in the one before it.
        self._senders, self._previous_senders = set[int](), set[int]()

    @property
    def congested(self) -> bool:
        """Whether the link is slow, has no latency, and has lately been busy without a pause.

        It never is in a flight with a sender that the flight before did not have. BBR paces a
        connection that was idle by its old estimate of the bandwidth, which a short queue keeps
        from growing: a step of one-peer gossip would take half as long again.
        """
        busy = self._arrived_at < self._congested_until
        return busy and self.latency < FAR and self._senders <= self._previous_senders

    @property
    def short_queue(self) -> bool:
        """Whether the window lasts only ``SHORT_QUEUE_TIME``, in messages without a handshake.

        A longer queue delays the acknowledgments of the other direction, which BBR then slows down.
        But behind a peer's long queue a short window would starve, so both ends must be congested.
        """
        return self._arrived_at > self._long_queue_until and self.congested

    def note_sender(self, flight: int, peer: int) -> None:
        """Record that data of a flight are requested from a peer."""
        if flight > self._newest_flight:
            self._newest_flight = flight
            self._previous_senders, self._senders = self._senders, set()
        self._senders.add(peer)

    def note_poll(self, now: float) -> None:
        """Record a poll. If polls wait for a core, the processor may be the limit."""
        pause, self._polled_at = now - max(self._polled_at, self._sample_start), now
        self._unpolled_seconds += pause if pause > MAX_POLL_INTERVAL else 0.0
        if self._unpolled_seconds > QUEUE_TIME:
            self._congested_until = -math.inf

    def note_request(self, now: float, *, congested: bool) -> None:
        """Record a peer's request, which says whether that peer's link is congested."""
        if not congested:
            self._long_queue_until = now + 4 * QUEUE_TIME

    @property
    def latency(self) -> float:
        """Seconds from a request to its data, if nothing waits in a queue."""
        return max(self.round_trip, self._risen_latency)

    @property
    def bandwidth_delay(self) -> float:
        """The bandwidth-delay product: bytes that the link carries during one round trip."""
        return max(self.rate * self.latency, self._assumed_rate * self.round_trip / self.sharers)

    @property
    def credit(self) -> float:
        """Bytes that a stage may send before its first request can have arrived."""
        return self.bandwidth_delay if self.round_trip >= FAR else 0.0

    @property
    def window(self) -> int:
        """Bytes in flight that keep the link busy."""
        return self.window_for(SHORT_QUEUE_TIME if self.short_queue else QUEUE_TIME)

    def window_for(self, queue_time: float) -> int:
        """Return the window with which bytes wait in queues for so many seconds."""
        return round(WINDOW_ROUND_TRIPS * self.bandwidth_delay + self.rate * queue_time)

    def begin_sample(self, now: float, *, idle: bool = True) -> None:
        """Begin a measurement of the bandwidth; ``idle`` says that nothing is in flight."""
        if idle and self.short_queue and now < self._arrived_at + SHORT_QUEUE_TIME:
            return  # So small a window often arrives in one poll; that is no pause.
        self._sample_start, self._sample_bytes, self._from_idle = now, 0, idle
        self._unpolled_seconds = 0.0

    def note_arrival(
        self, nbytes: int, requested_at: float, now: float, *, queued: int, last: bool
    ) -> None:
        """Update the estimates with a message that has arrived.

        Args:
            nbytes: its size.
            requested_at: when it was requested.
            now: when it has arrived.
            queued: bytes that were in flight when it was requested, its own included.
            last: whether no other message is awaited.
        """
        self._sample_bytes, self._arrived_at = self._sample_bytes + nbytes, now
        self._update_latency(nbytes, requested_at, now, queued)
        passed = now - self._sample_start
        # A whole window may arrive at once, so a sample lasts for several.
        if passed >= 4 * (self.latency + QUEUE_TIME):
            self._end_sample(self._sample_bytes / passed)
            congested = self.rate < MAX_CONGESTED_RATE and self._unpolled_seconds <= QUEUE_TIME
            self._congested_until = now + CONGESTION_EXPIRY if congested else -math.inf
            self.begin_sample(now, idle=False)
        elif last and self._from_idle and not self.short_queue:
            # Slow links, too, let a short burst pass; and some data come unrequested.
            sample = self._sample_bytes / max(passed, QUEUE_TIME / 4, self.latency)
            self.rate, self._best_rate = max(sample, self.rate), max(sample, self._best_rate)

    def _end_sample(self, rate: float) -> None:
        if rate < self._slow_rate / RATE_DECAY:
            self.rate, self._former_rate, self._risen_latency = rate, 0.0, 0.0
        self.rate, self._best_rate = max(rate, RATE_DECAY * self.rate), max(rate, self._best_rate)
        self._assumed_rate *= RATE_DECAY
        self._risen_latency *= LATENCY_DECAY
        self._slow_rate = 0.0

    def _update_latency(self, nbytes: int, requested_at: float, now: float, queued: int) -> None:
        """Raise the latency after ``SLOW_WINDOWS`` windows of slow requests.

        A straggler delays only one window, and a sender with two receivers is slow for a few.
        Any request that is answered sooner lowers the latency again.
        """
        trip = now - requested_at
        if self.rate and not self.credit:  # With a credit the data may have been on their way.
            own = nbytes / max(self.rate, self._former_rate)  # The rate has fallen with the window.
            self._risen_latency = min(self._risen_latency, max(0.0, trip - own))
        explained = max(queued / self._best_rate, self.latency) if self._best_rate else math.inf
        factor = SHORT_QUEUE_SLOW_FACTOR if self.short_queue else SLOW_FACTOR
        if trip <= max(factor * explained, QUEUE_TIME / 4):
            self._slow_windows, self._slow_since = 0, -math.inf
        elif requested_at >= self._slow_since:  # It is the first of another window.
            self._slow_windows += 1
            # Short windows do not count sooner than others.
            self._slow_since = max(now, requested_at + 2 * QUEUE_TIME)
        if self._slow_windows >= SLOW_WINDOWS:
            self._risen_latency, self._slow_rate = min(trip, MAX_LATENCY), queued / trip
            self._former_rate, self._best_rate, self._slow_windows = self._best_rate, 0.0, 0
            self.begin_sample(now, idle=False)
