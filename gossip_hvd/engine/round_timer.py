"""Times the last rounds of a model on one rank; it sends nothing, and waits for nothing."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from gossip_hvd.engine.flight import Flight

KEPT = 32
"""Rounds whose times are kept."""


class RoundTimes(NamedTuple):
    """The seconds of one round on one rank.

    Attributes:
        compute: since the round before it.
        waited: for which it has held up the program, whether for the link or for a late peer.
        hidden: of ``compute`` in which backward timing can send; 0 if it cannot.
    """

    compute: float
    waited: float
    hidden: float


class RoundTimer:
    """Reads the clock three times in a step.

    Attributes:
        times: of the last rounds, the oldest first.
        sees_backward: whether the adapter reports gradients during backward.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.times: deque[RoundTimes] = deque(maxlen=KEPT)
        self.sees_backward = False
        self._clock, self._overlaps = clock, True
        self._first_gradient: float | None = None
        self._began = self._ended = clock()

    def backward_begins(self) -> None:
        """Note that the first gradient of a step is ready."""
        self._first_gradient, self.sees_backward = self._clock(), True

    def round_begins(self, early: Flight | None) -> None:
        """Note that a round is due; ``early`` is its flight if backward has started it."""
        self._began = self._clock()
        if early is not None:  # A loop whose steps cannot be predicted leaves the chunks waiting.
            stage = early.stages[0]
            self._overlaps = 2 * len(stage.waiting) <= len(stage.chunks)

    def round_ends(self) -> None:
        """Note that the program goes on."""
        began, now, first = self._began, self._clock(), self._first_gradient
        hidden = began - first if first is not None and self._overlaps else 0.0
        self.times.append(RoundTimes(began - self._ended, now - began, hidden))
        self._ended, self._first_gradient = now, None

    def least_wait(self) -> RoundTimes | None:
        """Return the usual times, with the wait of the shortest exchange; None before a round."""
        if not self.times:
            return None
        compute, _, hidden = map(median, zip(*self.times, strict=True))
        # After a slow backward pass the wait is short, but the exchange is not.
        exchange = min(one.hidden + one.waited for one in self.times)
        return RoundTimes(compute, max(0.0, exchange - hidden), hidden)

    def resume(self) -> None:
        """Leave the time since the last round out of the next one's computation."""
        self._ended = self._clock()
