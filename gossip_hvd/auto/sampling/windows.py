"""Times a model's steps in windows, for the checks of speed and for the status line of ``run``.

Every rank times a few steps at the end of each window, without its waits for other ranks, and
sends the result to rank 0. Nobody waits for that message. Only the timed steps wait for the GPU.
"""

from __future__ import annotations

import socket
import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from operator import methodcaller
from typing import Any, NamedTuple

from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.auto.sampling.sampler import Subscriber
from gossip_hvd.auto.step_times.measurements import Processor, RankSamples, StepSample
from gossip_hvd.auto.step_times.stragglers import Timeline
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.progress import seconds_of_arithmetic
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.job.batches.machine_speeds import StepTimes
from gossip_hvd.job.batches.sample_weight import sample_weight_of

FIRST_WINDOWS, LATER_WINDOW = (8.0, 8.0, 8.0), 30.0
"""The seconds of a window before its steps are timed."""

TIMED_STEPS, TIMED_SECONDS = 9, 2.0
"""A window ends after so many timed steps, or after timed steps of so many seconds."""

SEVERAL_EXCHANGES = 4
"""In a window with so many exchanges, the longest wait is not held against the link: a slow link
delays all of them, and an outage one."""


class Clocks(NamedTuple):
    """The wall clock and the sum of all waits at one moment, in seconds."""

    time: float
    waited: float


class Totals(NamedTuple):
    """A rank's reductions, the bytes that it has sent, and its seconds of encoding and mixing."""

    reductions: int
    nbytes: int
    arithmetic: float


class StepTimer:
    """Times this rank's steps in windows.

    Attributes:
        is_timing: whether the step that has begun is one of the timed ones.
        usual_waiting: the last window's share of waiting, without the step that waited longest.
    """

    def __init__(self) -> None:
        self.is_timing, self._windows = False, iter(FIRST_WINDOWS)
        self._previous, self._steps = Clocks(time.monotonic(), seconds_waited()), 0
        self._start: Clocks | None = None
        self._timed: list[float] = []
        self._timed_from = self._due = 0.0
        self._longest = Clocks(0.0, 0.0)  # the duration and the wait of that step
        self.usual_waiting = 0.0

    def step(self, count: int = 1) -> dict[str, float] | None:
        """Note that so many steps have ended; at the end of a window, returns its measurements."""
        now, previous = Clocks(time.monotonic(), seconds_waited()), self._previous
        self._previous, self._steps, result = now, self._steps + count, None
        step = Clocks(now.time - previous.time, now.waited - previous.waited)
        if step.waited > self._longest.waited:
            self._longest = step
        if self._start is not None and self.is_timing:
            self._timed.append((step.time - step.waited) / count)
            if len(self._timed) >= TIMED_STEPS or now.time >= self._timed_from + TIMED_SECONDS:
                wall = max(1e-9, now.time - self._start.time)
                other_waits = now.waited - self._start.waited - self._longest.waited
                self.usual_waiting = min(1.0, other_waits / max(1e-9, wall - self._longest.time))
                result = {
                    "step_seconds": wall / self._steps,
                    # The median ignores a step in which the program has saved or evaluated.
                    "compute_seconds": max(1e-9, statistics.median(self._timed)),
                    "waiting": min(1.0, (now.waited - self._start.waited) / wall),
                }
        if self._start is None or result:  # The first step, which may compile, is in no window.
            self._start, self._steps, self._timed, self.is_timing = now, 0, [], False
            self._longest = Clocks(0.0, 0.0)
            self._due = now.time + next(self._windows, LATER_WINDOW)
        if not self.is_timing and now.time + (now.time - previous.time) >= self._due:
            self.is_timing, self._timed_from = True, now.time
        return result


@dataclass
class Window:
    """What all ranks have measured in one window.

    Attributes:
        nodes: the data ranks of each node.
        reports: by data rank; see ``StepWindows._report``.
        is_first: whether the machines or their batches have changed since the last window.
    """

    nodes: Sequence[Sequence[int]]
    reports: Mapping[int, Mapping[str, Any]]
    is_first: bool = False

    def values(self, key: str) -> list[Any]:
        """Return one entry of all reports, node by node; None where it is missing."""
        return [self.reports[rank].get(key) for node in self.nodes for rank in node]

    @cached_property
    def timeline(self) -> Timeline | None:
        """The last steps that all ranks have timed; None if there are too few."""
        if not all(self.values("steps")):
            return None
        nodes = sorted(self.nodes, key=min)
        steps = [[self.reports[rank]["steps"] for rank in node] for node in nodes]
        return Timeline.of([[_rank_samples(*plain) for plain in node] for node in steps])


def plain_samples(samples: RankSamples) -> list[Any]:
    """Return a rank's samples for JSON, in less than 2.5 kB."""
    return [samples.processor, [[round(value, 4) for value in step] for step in samples.steps]]


def _rank_samples(processor: Sequence[Any], steps: Sequence[Sequence[Any]]) -> RankSamples:
    return RankSamples(Processor(*processor), [StepSample(*step) for step in steps])


class StepWindows(Subscriber):
    """Measures this rank's windows; rank 0 publishes each once all ranks have reported."""

    topic, may_rest = "speed", True

    def start(self) -> bool:  # noqa: D102
        session = self.sampler.session
        self._weight = sample_weight_of(session)
        self._bytes_sent = session.watch.activity.bytes_sent  # All models share the link.
        self._window_began = Totals(0, 0, seconds_of_arithmetic())
        self._nodes = self._weight.nodes
        self._shares: Sequence[int] = ()
        self._byte_counts: set[int] = set()  # in this window; each exchange makes a new one
        self._has_untuned_step = self._has_restarted = False
        self._timer, self._reductions = StepTimer(), 0
        self._heard: dict[int, Mapping[str, Any]] = {}  # by data rank
        return self.sampler.method.needs.exchanges and not session.roster.stays_alone

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        sampler, weight, engine = self.sampler, self._weight, self.sampler.engine
        if self._reductions == sampler.count or engine is None:
            return
        unheard = max(0, sampler.count - self._reductions - sampler.reductions_in_step)
        self._reductions = sampler.count
        is_whole = weight.step is not None and weight.step.is_whole
        if is_whole or (weight.nodes, weight.shares) != (self._nodes, self._shares):
            self._restart()
        self._byte_counts.add(self._bytes_sent())
        self._has_untuned_step |= tuner_of(engine).awaits_review
        measured = self._timer.step(1 + unheard)
        sampler.is_timed = self._timer.is_timing
        (weight.timers.add if sampler.is_timed else weight.timers.discard)(self._timer)
        if not measured:
            return
        report = self._report(measured)
        report["least_wait"] = tuner_of(engine).timer.least_wait()
        report["steps"] = plain_samples(tuner_of(engine).timer.rank_samples())
        for more in self.sampler.publish(methodcaller("window_report")):
            report |= more
        self._has_untuned_step = tuner_of(engine).awaits_review  # Its round is in the next window.
        self._begin_window()
        self.sampler.send([0], self.topic, **report)

    def _report(self, measured: dict[str, float]) -> dict[str, Any]:
        """Return what this rank has measured, and give the status line its part."""
        session, step = self.sampler.session, self._weight.step
        rank = session.roster.data_shard[0]
        batch: dict[str, Any] = {
            "samples": self._shares[rank] if rank < len(self._shares) else None
        }
        if step is not None and step.times_whole_steps:
            batch["whole_seconds"] = step.fraction and measured["compute_seconds"] / step.fraction
        session.service(StepTimes).latest = measured | batch
        began = self._window_began
        steps = max(1, self._reductions - began.reductions)
        has_several = len(self._byte_counts) >= SEVERAL_EXCHANGES
        return batch | {
            "rank": rank,
            "host": socket.gethostname(),
            "measured": measured,
            "bytes": (self._bytes_sent() - began.nbytes) / steps,
            "arithmetic": (seconds_of_arithmetic() - began.arithmetic) / steps,
            "waiting": self._timer.usual_waiting if has_several else measured["waiting"],
            "untuned": self._has_untuned_step,  # A step came before the first choice of "auto".
        }

    def _begin_window(self) -> None:
        self._window_began = Totals(self._reductions, self._bytes_sent(), seconds_of_arithmetic())
        self._byte_counts.clear()

    def _restart(self) -> None:
        """Drop a window in which the machines or their batches have changed."""
        self._weight.timers.discard(self._timer)
        self._nodes, self._shares = self._weight.nodes, self._weight.shares
        self._timer, self._has_restarted = StepTimer(), True
        self._begin_window()

    def on_message(self, sender: int, message: Mapping[str, Any]) -> None:  # noqa: D102
        nodes = self._weight.nodes
        self._heard[message["rank"]] = message
        if all(rank in self._heard for node in nodes for rank in node):
            window = Window(nodes, self._heard, self._has_restarted)
            self._heard, self._has_restarted = {}, False
            self.sampler.publish(methodcaller("on_window", window))
