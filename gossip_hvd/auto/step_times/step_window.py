"""Keeps the times of one rank's last steps with one candidate, and sums them up for a vote."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from statistics import fmean, median_low

from gossip_hvd.auto.step_times.measurements import RecentSteps, RoundTimes
from gossip_hvd.auto.step_times.round_timer import KEPT

COMPARED_WAITS = 6
"""The ranks compare their waits in so many of the last steps, one by one."""

LEFT_OUT = 1 / 8
"""The part of the waits, the longest, that do not count in the mean."""

ERROR_OF_MEDIAN = 1.2533 * 1.4826
"""The standard error of the median of n values is this factor · their median deviation / √n."""


class StepWindow:
    """Counts only the steps that have waited for a round whose time depends on the candidate."""

    def __init__(self) -> None:
        self._steps: deque[RoundTimes] = deque(maxlen=KEPT)
        self._mixes: deque[bool] = deque(maxlen=4 * KEPT)
        self._untimed, self._has_delayed_round = 1, False

    def begin(self, warm_up: int) -> None:
        """Forget the steps so far, and leave out so many of the next ones."""
        self._steps.clear()
        self._untimed, self._has_delayed_round = warm_up, False

    def keep_last(self, count: int) -> None:
        """Forget all but so many steps."""
        self._steps = deque([*self._steps][-count:], maxlen=KEPT)

    def add(self, step: RoundTimes | None, *, mixes: bool, is_delayed: bool) -> bool:
        """Count a step, whose times are None if they are not known; return whether they count.

        Args:
            step: its times.
            mixes: whether its round depends on the candidate; exact means of weights do not.
            is_delayed: whether it is the next step that waits for that round.
        """
        has_waited = self._has_delayed_round if is_delayed else mixes
        self._has_delayed_round = mixes
        if mixes or self._mixes:  # A method's first rounds may not mix at all.
            self._mixes.append(mixes)
        if has_waited and self._untimed:
            self._untimed -= 1
            return False
        if has_waited and step is not None:
            self._steps.append(step)
        return has_waited

    def add_times(self, steps: Iterable[RoundTimes]) -> None:
        """Add the times of steps that were counted without them."""
        self._steps.extend(steps)

    def recent_steps(self, rate: float) -> RecentSteps:
        """Return this rank's part in the vote; ``rate`` is as in ``RecentSteps``."""
        waits = [math.inf] * COMPARED_WAITS + [one.waited for one in self._steps]
        if not self._steps:
            return RecentSteps(0.0, 0.0, tuple(waits), 0)
        part = fmean(self._mixes)
        usual = RoundTimes(*map(median_low, zip(*self._steps, strict=True)))
        ordered = sorted(one.waited for one in self._steps)
        left_out = math.ceil(LEFT_OUT * (len(ordered) - 1))
        step = usual.compute + part * fmean(ordered[: len(ordered) - left_out])
        whole = [one.compute + part * one.waited for one in self._steps]
        deviation = median_low([abs(one - median_low(whole)) for one in whole])
        return RecentSteps(
            step=step,
            compute=usual.compute,
            waits=tuple(waits[-COMPARED_WAITS:]),
            timed=len(whole),
            hidden=usual.hidden,
            own_work=usual.own_work,
            queued=usual.queued,
            error=ERROR_OF_MEDIAN * deviation / math.sqrt(len(whole)),
            shortest=step,
            part=part,
            rate=rate,
        )
