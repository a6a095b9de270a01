"""Progress of long work, and the throughput of an input pipeline."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")
Clock = Callable[[], float]

INTERVAL = 30.0
"""Seconds between two lines of progress."""


class Progress:
    """Prints a line now and then; a launcher prefixes lines, so it cannot redraw a bar.

    Args:
        work: what is counted, such as ``"epoch 3, batch"``.
        total: the count at the end.
        shown: whether this rank prints.
    """

    def __init__(self, work: str, total: int, shown: bool, clock: Clock = time.monotonic) -> None:
        self._work, self._total, self._shown, self._clock = work, total, shown, clock
        self._began = self._printed = clock()
        self._done = 0

    def advance(self, count: int = 1) -> None:
        """Count finished work."""
        self._done += count
        now = self._clock()
        if self._shown and now - self._printed >= INTERVAL:
            self._printed = now
            minutes = (now - self._began) * (self._total - self._done) / self._done / 60
            state = f"{self._work} {self._done:,} of {self._total:,}"
            print(f"{state}, about {minutes:.1f} min left", flush=True)

    def over(self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, and count each when the caller has used it."""
        for item in items:
            yield item
            self.advance()


class Reading(NamedTuple):
    """What one rank has trained on in so many seconds, of which it has ``waited`` for data."""

    samples: int
    seconds: float
    waited: float


class InputMeter:
    """Measures how long a training loop waits for its batches, each of ``batch`` samples."""

    def __init__(self, batch: int, clock: Clock = time.monotonic) -> None:
        self._batch, self._clock = batch, clock
        self.restart()

    def restart(self) -> None:
        """Begin a new measurement."""
        self._began = self._requested = self._clock()
        self._samples, self._waited = 0, 0.0

    def request(self) -> None:
        """Note that the loop asks for a batch."""
        self._requested = self._clock()

    def receive(self) -> None:
        """Note that it has got the batch."""
        self._waited += self._clock() - self._requested
        self._samples += self._batch

    def timed(self, batches: Iterable[T]) -> Iterator[T]:
        """Yield the batches, and measure the wait for each."""
        self.request()
        for batch in batches:
            self.receive()
            yield batch
            self.request()

    def reading(self) -> Reading:
        """Return the measurement since the last restart."""
        return Reading(self._samples, self._clock() - self._began, self._waited)


def throughput(readings: Sequence[Reading], unit: str) -> str:
    """Describe the speed of all ranks together, and the wait of the one that has waited most."""
    speed = sum(one.samples for one in readings) / max(one.seconds for one in readings)
    waiting = max(one.waited / one.seconds for one in readings)
    return f"{speed:,.0f} {unit}/s, {waiting:.0%} waiting for data"
