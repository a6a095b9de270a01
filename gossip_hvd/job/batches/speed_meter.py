"""Estimates from the times of real steps how long each machine needs for any part of a step.

A GPU's time is not proportional to its rows. So a machine that computes the part p of a step takes

    t(p) = t(1) · (f + (1 − f) · p)

where f is the fraction of a whole step that does not shrink. It is measured by comparing a whole
step with the divided steps after it. t(1) follows the latest steps, since speeds drift. In a job
without whole steps, f counts as 0.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from statistics import fmean, median_high, median_low
from typing import NamedTuple

from gossip_hvd.job.batches.shares import WORTHWHILE
from gossip_hvd.job.batches.step_division import StepDivision

FEWEST_STEPS, MOST_STEPS = 3, 15
"""A machine's time is the median of so many steps; the first with a new batch size may compile."""

COMPARED_STEPS = 5
"""So many divided steps are compared with the whole step before them."""

NOISE = 0.4
"""New shares must gain ``WORTHWHILE + NOISE / timed steps`` of a step's time."""

RECOVERED = 2 / 3
"""A machine has recovered if it needs less than this fraction of the expected time."""


class Timing(NamedTuple):
    """The median seconds of consecutive steps in which a machine has computed the same part."""

    part: float
    seconds: float
    steps: int = 1


class MachineTimes:
    """One machine's latest steps.

    Attributes:
        part: the fraction of a step that it has computed in them.
    """

    def __init__(self) -> None:
        self.part = 0.0
        self._seconds: deque[float] = deque(maxlen=MOST_STEPS)
        self._fixed: deque[list[float]] = deque(maxlen=3)  # the values of f after each whole step
        self._whole = 0.0
        self._first_seconds = 0.0  # for this part
        self._least_seconds = 0.0  # for this part, at the speed that it had before
        self._to_compare = 0

    def add(self, timing: Timing) -> None:
        """Add the times of further steps of this machine."""
        part, seconds, steps = timing
        if part != self.part:
            before = median_low(self._seconds) if self.steps else 0.0
            self._least_seconds = before * part / max(part, self.part)
            self.part = part
            self._seconds.clear()
            self._first_seconds = 0.0
        self._seconds.extend([seconds] * steps)
        if self.steps and not self._first_seconds:
            self._first_seconds = median_low(self._seconds)
        if part == 1:
            self._whole = median_low(self._seconds)
            self._to_compare = COMPARED_STEPS
        elif compared := min(steps, self._to_compare):
            if self._to_compare == COMPARED_STEPS:
                self._fixed.append([])
            self._to_compare -= compared
            self._fixed[-1].extend([(seconds / self._whole - part) / (1 - part)] * compared)

    @property
    def steps(self) -> int:
        """The number of steps behind ``seconds``; 0 while they are too few."""
        return len(self._seconds) if self.part == 1 or len(self._seconds) >= FEWEST_STEPS else 0

    @property
    def has_recovered(self) -> bool:
        """Whether the machine has become much faster since its present part was chosen."""
        expected = max(self._first_seconds, self._least_seconds)
        return bool(self.steps) and median_low(self._seconds) < RECOVERED * expected

    @property
    def knows_fixed_cost(self) -> bool:
        """Whether f has been measured; until then it counts as 0."""
        return any(len(values) > 1 for values in self._fixed)

    def fraction(self, part: float) -> float:
        """Return t(p) / t(1): the time for the part p of a step, relative to a whole step."""
        # A disturbance raises f if it meets a divided step, and lowers f if it meets a whole one.
        measured = [median_low(values) for values in self._fixed if len(values) > 1]
        fixed = min(max(median_high(measured or [0.0]), 0.0), 0.99)
        return fixed + (1 - fixed) * part

    def seconds(self, part: float) -> float:
        """Return t(p): the seconds that this machine needs for the part p of a step."""
        return median_low(self._seconds) * self.fraction(part) / self.fraction(self.part)


class SpeedMeter:
    """The times of all machines; every rank gives it the same numbers, and so all agree."""

    def __init__(self) -> None:
        self.machines: defaultdict[int, MachineTimes] = defaultdict(MachineTimes)

    def better_division(self, present: StepDivision, heard: Iterable[int]) -> StepDivision:
        """Return a clearly faster division, or this one; machines not heard keep their part."""
        times = {machine: self.machines[machine] for machine in heard}
        steps = min(one.steps for one in times.values())
        if not steps:
            return present
        best = replace(present, speeds=present.parts | _level_parts(times, present.parts))
        equal = present.with_equal_speeds()
        before, after, if_equal = (
            [one.seconds(division.parts[machine]) for machine, one in times.items()]
            for division in (present, best, equal)
        )
        has_all = len(times) == len(present.shapes)
        if has_all and max(if_equal) < min(max(before), (1 + WORTHWHILE) * max(after)):
            return equal
        saved = max(before) - max(after)
        # With a high fixed cost a right change saves little time, but it shortens the wait.
        shorter_wait = saved + fmean(after) - fmean(before)
        is_clear = max(saved, shorter_wait) > (WORTHWHILE + NOISE / steps) * max(before)
        return best if saved > 0 and is_clear else present


def _level_parts(times: Mapping[int, MachineTimes], parts: Mapping[int, float]) -> dict[int, float]:
    """Return the parts, of the same sum, for which these machines need the same time T.

    With t = a + b · p for each machine, T = (Σ p + Σ a/b) / Σ 1/b.
    """
    a = {machine: one.seconds(0) for machine, one in times.items()}
    b = {machine: one.seconds(1) - a[machine] for machine, one in times.items()}
    level = sum(parts[m] + a[m] / b[m] for m in times) / sum(1 / b[m] for m in times)
    return {machine: max((level - a[machine]) / b[machine], 1e-6) for machine in times}
