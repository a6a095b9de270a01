"""Warns once of a script that waits for all ranks in every step, if steps would be faster without.

A gossip step waits for its peers only. A call such as ``hvd.allreduce(loss)`` in every step makes
it wait for the latest of all ranks. A long wait in that call proves nothing yet: without the call,
a rank may wait as long in its round, for the same late peer or for a machine that is always slower.

So each rank adds the times of its last steps to the measurement that it sends to rank 0 anyway
(``sampling/windows.py``). Rank 0 replays them, with a barrier and with the rounds' waits alone.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.rule import BRIEF
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.auto.sampling.windows import Window
from gossip_hvd.auto.step_times.measurements import RoundTimes
from gossip_hvd.auto.step_times.pace import Beat, Seconds, pace, sources_of
from gossip_hvd.collectives.script_calls import CallTotal, ScriptCalls
from gossip_hvd.engine.engine import Engine
from gossip_hvd.quantities import in_words

FEWEST_STEPS, MOST_STEPS = 24, 40
"""A verdict needs so many new steps of all ranks; a message holds at most so many."""

REGULAR = 0.8
"""A line is called in about every step if it is called in this fraction of them."""

NAMED_LINES = 2

FREE_LINK = 1e-9
"""Seconds of an exchange in a replay; with 0 there would be none."""

WORTH_SAYING = 1.15
"""From this speedup on, the user is told."""

BUSY_LINK = 0.1
"""If even the latest rank waits for this fraction of a delayed step, the link limits the job."""


class _Step(NamedTuple):
    """One step of a rank: its round, its seconds in all and without waits, and its calls."""

    number: int
    seconds: float
    compute: float
    calls: dict[str, CallTotal]


class RecentSteps:
    """Keeps the times of one model's last steps on this rank, with the script's calls in each."""

    def __init__(self, calls: ScriptCalls) -> None:
        self._calls = calls
        self._steps: deque[_Step] = deque(maxlen=MOST_STEPS)
        self._number: int | None = None
        self._time = self._waited = 0.0
        self._totals: dict[str, CallTotal] = {}

    def stepping(self, number: int) -> None:
        """Note that the optimizer steps before this round; a tape reports the same step too."""
        if number == self._number:
            return
        now, waited = self._calls.clock(), self._calls.seconds_waited()
        totals = self._calls.totals.copy()
        if self._number is not None:
            seconds = now - self._time
            compute = max(0.0, seconds - (waited - self._waited))
            self._steps.append(_Step(number, seconds, compute, self._calls_until(totals)))
        self._number, self._time, self._waited, self._totals = number, now, waited, totals

    def _calls_until(self, totals: Mapping[str, CallTotal]) -> dict[str, CallTotal]:
        made = {}
        for line, total in totals.items() - self._totals.items():
            before = self._totals.get(line, CallTotal())
            made[line] = CallTotal(total.calls - before.calls, total.seconds - before.seconds)
        return made

    def report(self) -> dict[str, Any] | None:
        """Return what ``ScriptBarrier`` needs; None unless a line is called in about every step.

        Each step is a row with its round, and its milliseconds in all, computing, and in the calls.
        """
        steps_with = Counter(line for step in self._steps for line in step.calls)
        lines = [line for line, n in steps_with.items() if n >= REGULAR * len(self._steps)]
        if not lines:
            return None
        counts = [sum(one.calls for one in step.calls.values()) for step in self._steps]
        usual = median(counts)
        rows, seconds_of = [], dict.fromkeys(lines, 0.0)
        for step, count in zip(self._steps, counts, strict=True):
            if count > 2 * usual:  # The script has evaluated, perhaps by the same line.
                continue
            waits = {line: step.calls[line].seconds for line in lines if line in step.calls}
            for line, seconds in waits.items():
                seconds_of[line] += seconds
            times = step.seconds, step.compute, sum(waits.values())
            rows.append([step.number, *(round(1000 * seconds) for seconds in times)])
        lines.sort(key=lambda line: -seconds_of[line])
        return {"lines": lines[:NAMED_LINES], "calls": usual, "steps": rows}


class ScriptBarrier(Check):
    """Warns once in the job if two verdicts in a row find the script's calls costly."""

    topic = "script barrier"
    _was_costly = False

    def start(self) -> bool:  # noqa: D102
        self._calls = self.sampler.session.service(ScriptCalls)
        self._recent = RecentSteps(self._calls)
        self._judged: set[int] = set()  # the steps of the last verdict
        return super().start()

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        if self._calls.totals and (model := model_of(self.sampler)):
            self._recent.stepping(model.counters[0])

    def window_report(self) -> Mapping[str, Any]:  # noqa: D102
        return {"script_calls": self._recent.report()}

    def on_window(self, window: Window) -> None:  # noqa: D102
        engine, reports = self.sampler.engine, window.values("script_calls")
        if engine is None or not all(reports):
            self._was_costly = False
            return
        steps = [{row[0]: row[1:] for row in report["steps"]} for report in reports]
        common = set(steps[0]).intersection(*steps)
        if len(numbers := sorted(common - self._judged)) < FEWEST_STEPS:
            return
        self._judged = common
        times = np.array([[of_rank[number] for of_rank in steps] for number in numbers]) / 1000
        text = self._verdict(engine, window, numbers, times)
        if text and self._was_costly:
            messages.warn(self.topic, text, where="job")
            self.sampler.unsubscribe(self)
        self._was_costly = bool(text)

    def _verdict(
        self, engine: Engine, window: Window, numbers: Sequence[int], times: Seconds
    ) -> str:
        """Return the warning for these steps; empty if the calls cost little.

        Args:
            engine: the model's.
            window: has the reports of all ranks.
            numbers: of the steps' rounds.
            times: by step and rank, the seconds of the step, of its computation and of its calls.
        """
        seconds, compute, waits = np.moveaxis(times, 2, 0)
        step, waited, is_delayed = seconds.mean(), waits.mean(), engine.timing == "awc"
        least_gain = max(step - step / WORTH_SAYING, BRIEF)
        if waited < least_gain or engine.method.needs.replicated:
            return ""
        report = window.values("script_calls")[int(waits.sum(axis=0).argmax())]
        latency = waits.min(axis=1).mean()  # The latest rank waits for the call's messages only.
        if is_delayed:  # These may queue behind those of a round, for which a step waits anyway.
            queued = max(0.0, latency - report["calls"] * self.sampler.session.roster.round_trip)
            if queued + _least_wait_for_link(window) > BUSY_LINK * step:
                return ""
            latency -= queued
        first_ranks = np.cumsum([0, *map(len, window.nodes[:-1])])
        of_nodes = np.maximum.reduceat(compute, first_ranks, axis=1)
        with_barrier = of_nodes.max(axis=1).mean() + latency
        can_delay = "awc" in engine.method.timings
        for delayed in sorted({is_delayed, can_delay}):  # the present timing first
            without = _replayed_step(engine, numbers, of_nodes, delayed=delayed)
            if (gain := min(waited, with_barrier - without)) >= least_gain:
                must_delay = delayed and not (is_delayed or self.sampler.chooses_method)
                return _warning(report["lines"], step, waited, gain, must_delay=must_delay)
        return ""


def _least_wait_for_link(window: Window) -> float:
    """Return the shortest wait of any rank for a recent round, without encoding and mixing."""
    known = [one for one in window.reports.values() if one["least_wait"] is not None]
    waits = (RoundTimes(*one["least_wait"]).waited - one["arithmetic"] for one in known)
    return float(max(0.0, min(waits, default=0.0)))


def _replayed_step(
    engine: Engine, numbers: Sequence[int], compute: Seconds, *, delayed: bool
) -> float:
    """Return the mean seconds of a step on a free link, if nodes wait in these rounds only.

    Args:
        engine: that of rank 0.
        numbers: of the rounds.
        compute: seconds by step and node.
        delayed: whether the timing is delayed.
    """
    beats = []
    for plan in map(engine.plan, numbers):
        hidden = delayed and engine.method.overlaps(plan)
        beats.append(Beat(FREE_LINK, sources_of(plan), hidden) if plan.stages else Beat(0.0))
    twice = np.concatenate((compute, compute))  # ``pace`` does not count the first half.
    return pace(2 * beats, 0.0, twice[:, :, None])


def _warning(
    lines: Sequence[str], step: float, waited: float, gain: float, *, must_delay: bool
) -> str:
    also = "Also pass timing='delayed', or the exchange waits for late ranks instead. "
    return (
        f"the script waits for all ranks in every step, at {' and '.join(lines)}. That takes "
        f"{waited / step:.0%} of the job's time. Call it only now and then: add up a loss or a "
        f"metric on each rank, and average the sums every 100 steps. {also if must_delay else ''}"
        f"A step could then take about {in_words(step - gain)} instead of {in_words(step)}."
    )
