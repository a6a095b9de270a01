"""Times a model's steps in windows, for the status of a job under ``run``.

Every rank times a few steps at the end of each window, without its waits for other ranks. Only the
timed steps wait for the GPU.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.auto.sampling.sampler import Subscriber
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.job.batches.machine_speeds import StepTimes
from gossip_hvd.job.batches.sample_weight import sample_weight_of

FIRST_WINDOWS, LATER_WINDOW = (8.0, 8.0, 8.0), 30.0
"""The seconds of a window before its steps are timed."""

TIMED_STEPS, TIMED_SECONDS = 9, 2.0
"""A window ends after so many timed steps, or after timed steps of so many seconds."""


class Clocks(NamedTuple):
    """The wall clock and the sum of all waits at one moment, in seconds."""

    time: float
    waited: float


class StepTimer:
    """Times this rank's steps in windows.

    Attributes:
        is_timing: whether the step that has begun is one of the timed ones.
    """

    def __init__(self) -> None:
        self.is_timing, self._windows = False, iter(FIRST_WINDOWS)
        self._previous, self._steps = Clocks(time.monotonic(), seconds_waited()), 0
        self._start: Clocks | None = None
        self._timed: list[float] = []
        self._timed_from = self._due = 0.0

    def step(self, count: int = 1) -> dict[str, float] | None:
        """Note that so many steps have ended; at the end of a window, returns its measurements."""
        now, previous = Clocks(time.monotonic(), seconds_waited()), self._previous
        self._previous, self._steps, result = now, self._steps + count, None
        step = Clocks(now.time - previous.time, now.waited - previous.waited)
        if self._start is not None and self.is_timing:
            self._timed.append((step.time - step.waited) / count)
            if len(self._timed) >= TIMED_STEPS or now.time >= self._timed_from + TIMED_SECONDS:
                wall = max(1e-9, now.time - self._start.time)
                result = {
                    "step_seconds": wall / self._steps,
                    # The median ignores a step in which the program has saved or evaluated.
                    "compute_seconds": max(1e-9, statistics.median(self._timed)),
                    "waiting": min(1.0, (now.waited - self._start.waited) / wall),
                }
        if self._start is None or result:  # The first step, which may compile, is in no window.
            self._start, self._steps, self._timed, self.is_timing = now, 0, [], False
            self._due = now.time + next(self._windows, LATER_WINDOW)
        if not self.is_timing and now.time + (now.time - previous.time) >= self._due:
            self.is_timing, self._timed_from = True, now.time
        return result


class StepWindows(Subscriber):
    """Puts what this rank has measured in its latest window into the session's ``StepTimes``."""

    topic, may_rest = "speed", True

    def start(self) -> bool:  # noqa: D102
        session = self.sampler.session
        self._weight = sample_weight_of(session)
        self._nodes = self._weight.nodes
        self._shares: Sequence[int] = ()
        self._timer, self._reductions = StepTimer(), 0
        return self.sampler.method.needs.exchanges and not session.roster.stays_alone

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        sampler, weight = self.sampler, self._weight
        if sampler.session.status is None:
            sampler.unsubscribe(self)
            return
        if self._reductions == sampler.count:
            return
        unheard = max(0, sampler.count - self._reductions - sampler.reductions_in_step)
        self._reductions = sampler.count
        is_whole = weight.step is not None and weight.step.is_whole
        if is_whole or (weight.nodes, weight.shares) != (self._nodes, self._shares):
            self._restart()
        measured = self._timer.step(1 + unheard)
        sampler.is_timed = self._timer.is_timing
        (weight.timers.add if sampler.is_timed else weight.timers.discard)(self._timer)
        if measured:
            self._publish(measured)

    def _publish(self, measured: dict[str, float]) -> None:
        """Give the status these times, with the size of this rank's batch."""
        session, step = self.sampler.session, self._weight.step
        rank = session.roster.data_shard[0]
        batch: dict[str, Any] = {
            "samples": self._shares[rank] if rank < len(self._shares) else None
        }
        if step is not None and step.times_whole_steps:
            batch["whole_seconds"] = step.fraction and measured["compute_seconds"] / step.fraction
        session.service(StepTimes).latest = measured | batch

    def _restart(self) -> None:
        """Drop a window in which the machines or their batches have changed."""
        self._weight.timers.discard(self._timer)
        self._nodes, self._shares = self._weight.nodes, self._weight.shares
        self._timer = StepTimer()
