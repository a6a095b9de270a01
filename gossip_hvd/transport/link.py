"""What one rank's link carries, measured from the messages that arrive; no clock of its own.

A link is busy if ``window`` bytes are in flight,

    window = rate · (2 trip + QUEUE) ,

where ``trip`` is the shortest time from a request to its message. The second trip lets the rate
double from sample to sample; more would only wait in queues, in front of urgent messages. A late
peer makes a link seem slower than it is, so a higher rate is believed at once, and a lower one
little by little.

On a busy link even the shortest trip has waited in a queue. A window made from it would lengthen
that queue, so the round trips that TCP has measured limit it.
"""

from __future__ import annotations

QUEUE = 0.05
"""Seconds for which bytes may wait in queues; much longer than the time between two polls."""

LONGEST_TRIP = 0.5
"""Seconds; a message that takes longer has waited for its sender, not for the link."""

KEPT = 0.75
"""The part of the rate that is left after a sample in which the link was much slower."""


class Link:
    """The rate of a link, in samples of the time in which messages are awaited.

    Attributes:
        rate: bytes per second; 0 until something has arrived.
        longest_trip: seconds that a trip takes without queues, as far as that is known.
    """

    def __init__(self) -> None:
        self.rate = 0.0
        self._trip = self.longest_trip = LONGEST_TRIP
        self._since, self._moved = 0.0, 0

    @property
    def window(self) -> int:
        """Bytes in flight that keep it busy."""
        return self.holds(QUEUE)

    def holds(self, queue: float) -> int:
        """Bytes in flight if they wait in queues for so many seconds."""
        return round(self.rate * (2 * min(self._trip, self.longest_trip) + queue))

    def begin(self, now: float) -> None:
        """Begin a sample."""
        self._since, self._moved = now, 0

    def arrived(self, nbytes: int, asked: float, now: float, *, last: bool) -> None:
        """Count a message that was ``asked`` for at that time; ``last`` if no other is awaited."""
        self._moved += nbytes
        self._trip = min(self._trip, now - asked)
        passed = now - self._since
        # A whole window may arrive at once, so a sample lasts for several.
        if passed >= 4 * (self._trip + QUEUE):
            self.rate = max(self._moved / passed, KEPT * self.rate)
            self.begin(now)
        elif last:  # Slow links, too, let a short burst pass.
            self.rate = max(self._moved / max(passed, QUEUE / 4), self.rate)
