"""Times the last rounds of a model on one rank; it sends nothing, and waits for nothing."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.processor import CpuTimes, cpu_times, this_processor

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


class StepSample(NamedTuple):
    """One step on one rank, in seconds, to be compared with that step on other nodes.

    Attributes:
        number: of the round that has ended it.
        began: when the round before it had ended.
        compute: from then until its own round was due.
        waited: in that round.
        cpu: the processor time of all threads during ``compute``.
        queued: of ``compute`` in which the program has waited for a core.
    """

    number: int
    began: float
    compute: float
    waited: float
    cpu: float
    queued: float = 0.0


class RoundTimer:
    """Reads the clock three times in a step.

    Args:
        clock: seconds.
        cpu_clock: returns this process's use of its cores.

    Attributes:
        times: of the last rounds, the oldest first.
        samples: of the last steps that ``keep_sample`` was called for, but never the first step.
        processor: this rank's.
        sees_backward: whether the adapter reports gradients during backward.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], CpuTimes] = cpu_times,
    ) -> None:
        self.times: deque[RoundTimes] = deque(maxlen=KEPT)
        self.samples: deque[StepSample] = deque(maxlen=KEPT)
        self.processor = this_processor()
        self._cpu_clock, self._cpu_at_end, self._cpu = cpu_clock, cpu_clock(), CpuTimes()
        self.sees_backward = False
        self._clock, self._overlaps = clock, True
        self._first_gradient: float | None = None
        self._began = self._ended = clock()

    def backward_begins(self) -> None:
        """Note that the first gradient of a step is ready."""
        self._first_gradient, self.sees_backward = self._clock(), True

    def round_begins(self, early: Flight | None) -> None:
        """Note that a round is due; ``early`` is its flight if backward has started it."""
        self._began, now, before = self._clock(), self._cpu_clock(), self._cpu_at_end
        self._cpu = CpuTimes(now.used - before.used, now.queued - before.queued)
        if early is not None:  # A loop whose steps cannot be predicted leaves the chunks waiting.
            stage = early.stages[0]
            self._overlaps = 2 * len(stage.waiting) <= len(stage.chunks)

    def round_ends(self) -> None:
        """Note that the program goes on."""
        began, now, first = self._began, self._clock(), self._first_gradient
        hidden = began - first if first is not None and self._overlaps else 0.0
        self.times.append(RoundTimes(began - self._ended, now - began, hidden))
        self._ended, self._first_gradient, self._cpu_at_end = now, None, self._cpu_clock()

    def keep_sample(self, number: int) -> bool:
        """Keep the step that this round has just ended; False for the first, which compiles."""
        if len(self.times) < 2:
            return False
        if self.samples and number <= self.samples[-1].number:  # An older state was loaded.
            self.samples.clear()
        compute, waited, _ = self.times[-1]
        self.samples.append(StepSample(number, self._began - compute, compute, waited, *self._cpu))
        return True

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
        self._ended, self._cpu_at_end = self._clock(), self._cpu_clock()
