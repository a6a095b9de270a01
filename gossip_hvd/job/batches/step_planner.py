"""Plans how machines divide each step's samples; all ranks read the same timings, and so agree.

Trainers use a ``StepPlanner``, and load a step again if its division changes. A ``DataLoader`` of
the program cannot take back what it has prefetched, so samplers use a ``PrefetchPlanner``.

Now and then every machine computes a whole step, which gives the time of one machine. Where rows
are divided that takes more memory than the program needs otherwise, so all ranks must first have
reported room for it.
"""

from __future__ import annotations

import itertools
import json
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Any, NamedTuple

import numpy as np

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.waits import seconds_waited
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import DividedStep, sample_weight_of
from gossip_hvd.job.batches.speed_meter import SpeedMeter, Timing
from gossip_hvd.job.batches.step_division import StepDivision
from gossip_hvd.settings import setting

MEASURED_AGAIN = 128
"""From this step on, the machines are measured again at every power of two."""

MEMORY_MARGIN = 2.0
"""A whole batch needs room for so many times its estimated activations, since rows vary."""

WINDOW_SECONDS = 1.0
"""The least time between two reports of a ``PrefetchPlanner``."""


def working_seconds() -> float:
    """Read a clock that stands still while this rank waits for others."""
    return time.monotonic() - seconds_waited()


class Gathering:
    """Begins to gather a named tuple of JSON values from every rank; all survivors get the same."""

    def __init__(self, mine: Any) -> None:
        self._kind: Callable[..., Any] = type(mine)
        line = np.frombuffer(f"{json.dumps(mine)}\n".encode(), np.uint8)
        operations = session.current().operations
        name = operations.next_name("the rows of a step")
        self._handle = operations.submit("allgather", name, [line], [line.shape])

    def wait(self) -> dict[int, list[Any]]:
        """Return the tuples by their field ``machine``; the oldest machine of the job is first."""
        if not self._handle.done:  # Peers may wait for the round of a step that was skipped.
            session.current().run_pending()
        machines: dict[int, list[Any]] = {}
        for line in self._handle.wait()[0].tobytes().splitlines():
            message = self._kind(*json.loads(line))
            machines.setdefault(message.machine, []).append(message)
        return machines


class StepPlanner:
    """Plans how each step is divided; every rank has its own copy, and all plan alike.

    Args:
        division: that of the first step.
        machine: this rank's number in it.
        follows_speeds: whether the shares follow the measured times.
        has_room_for: returns whether this rank could hold a multiple of its activations.

    Attributes:
        steps: how many are complete.
        plans: the divisions, by the first step for which each holds.
        fits_whole: whether this rank is known to have the memory for a whole batch.
    """

    def __init__(
        self,
        division: StepDivision,
        machine: int,
        *,
        follows_speeds: bool,
        has_room_for: Callable[[float], bool] = lambda _: False,
    ) -> None:
        self.steps = 0
        self.plans = {0: division}
        self.follows_speeds = follows_speeds
        self._session = session.current()
        self._machine = machine
        self._meter = SpeedMeter()
        self._timings: list[Timing] = []
        self._has_room_for = has_room_for
        self.fits_whole = False
        self._warm_up_step: int | None = None
        self._room_step: int | None = None  # at which all ranks have reported ``fits_whole``
        self._trial_step = 0  # after the warm-up, at which equal shares were last tried
        self._is_on_trial = False

    def division(self, step: int) -> StepDivision:
        """Return the division of this step."""
        earlier = (first for first in self.plans if first <= step)
        division = self.plans[max(earlier, default=min(self.plans))]
        start = self._start_of_whole_steps(division)
        nth = 0 if start is None else step - start
        is_first = 0 < nth <= (1 if division.divides_passes else 2)  # A new batch size may compile.
        is_whole = is_first or (nth >= MEASURED_AGAIN and nth.bit_count() == 1)
        return replace(division, is_whole=True) if is_whole else division

    def _start_of_whole_steps(self, division: StepDivision) -> int | None:
        """Return the step after which whole ones are timed; None while they may not fit."""
        return self._warm_up_step if division.divides_passes else self._room_step

    @property
    def newest(self) -> StepDivision:
        """The division that was planned last."""
        return self.plans[max(self.plans)]

    def plan(self, division: StepDivision, first: int) -> None:
        """Let this division hold from this step on."""
        present = max(step for step in self.plans if step <= self.steps)
        self.plans = {step: one for step, one in self.plans.items() if present <= step < first}
        self.plans[first] = division

    def measure_whole_steps(self, after: int) -> None:
        """Let all machines compute whole steps after this one, to time one machine alone."""
        self._warm_up_step = after
        self._room_step = None
        self.fits_whole = False
        self._trial_step = 0
        self._is_on_trial = False

    def end_step(self, division: StepDivision, seconds: float | None) -> None:
        """Count a step; it has no seconds if it was unusual, as the first one always is."""
        part = 1.0 if division.is_whole else division.parts[self._machine]
        if self.steps and seconds is not None:
            self._timings.append(Timing(part, max(seconds, 1e-6)))
        if self.steps - 1 == self._warm_up_step:  # The optimizer has allocated its state.
            self.fits_whole = self._judge_memory(1.0 if division.divides_passes else part)
        self.steps += 1

    def _judge_memory(self, part: float) -> bool:
        """Return whether a whole batch fits, after a step with this part of each batch's rows."""
        if (choice := setting("WHOLE_BATCHES")) != "auto":
            return bool(choice == "always")
        has_fitted = part == 1 or sample_weight_of(self._session).has_computed_whole
        return has_fitted or self._has_room_for(MEMORY_MARGIN / part)

    def take_timings(self) -> list[Timing]:
        """Return what has been timed since the last call, for a report to all ranks."""
        runs = [[*run] for _, run in itertools.groupby(self._timings, lambda one: one.part)]
        self._timings.clear()
        return [
            Timing(run[0].part, median_low(one.seconds for one in run), len(run)) for run in runs
        ]

    def hear(self, reports: Mapping[int, Sequence[Any]], first: int) -> None:
        """Plan from this step on, by the ``timings`` and ``fits_whole`` of each machine's ranks."""
        for machine, ranks in reports.items():
            for timings in zip(*(one.timings for one in ranks), strict=False):
                self._meter.machines[machine].add(Timing(*max(timings)))
        fits_everywhere = all(one.fits_whole for ranks in reports.values() for one in ranks)
        if fits_everywhere and self._room_step is None:
            self._room_step = first
        division = self.newest.among(reports)
        if self.follows_speeds and any(ranks[0].timings for ranks in reports.values()):
            division = self._follow_speeds(division, reports, first)
        if division.shares != self.newest.shares:
            self.plan(division, first)
            if division.caps and self._session.world.rank == 0:
                shares = [*division.shares.values()]
                messages.detail(f"the ranks' batches now have {shares} samples.")

    def _follow_speeds(
        self, present: StepDivision, heard: Collection[int], first: int
    ) -> StepDivision:
        """Return the division from this step on.

        Without whole steps the fixed cost of a step is unknown, so a machine with a small share
        seems slower than it is. Then equal shares are tried again when that machine has recovered,
        and in place of the later whole steps.
        """
        times = {machine: self._meter.machines[machine] for machine in heard}
        if self._is_on_trial and any(one.part != present.parts[m] for m, one in times.items()):
            return present  # These times are those of earlier shares.
        self._is_on_trial = False
        if self._warm_up_step is not None and self._start_of_whole_steps(present) is None:
            equal = present.with_equal_speeds()
            nth = first - self._warm_up_step
            is_due = nth >= MEASURED_AGAIN and nth.bit_length() > self._trial_step.bit_length()
            is_rested = not self._trial_step or nth >= self._trial_step + MEASURED_AGAIN
            slow = (one for m, one in times.items() if one.part < equal.parts[m])
            if is_due or (is_rested and any(one.has_recovered for one in slow)):
                self._trial_step = nth
                self._is_on_trial = True
                return equal
        return self._meter.better_division(present, heard)

    def publish(self, division: StepDivision) -> None:
        """Tell the method, the offloading and the job's status how the present step is divided."""
        weight = sample_weight_of(self._session)
        samples = [0] * self._session.roster.data_shard[1]
        for node in weight.nodes:
            rows = division.rows * division.parts.get(min(node), 0.0)
            for rank in node:
                samples[rank] = max(1, round(rows) // len(node))
        part = division.parts.get(self._machine, 0.0)
        own = self._meter.machines[self._machine]
        fraction = own.fraction(part) if own.knows_fixed_cost or part == 1 else None
        is_timed = part == 1 or self._start_of_whole_steps(division) is not None
        weight.step = DividedStep(tuple(samples), division.is_whole, fraction, is_timed)
        weight.has_computed_whole |= bool(self.steps and part) and (division.is_whole or part == 1)
        weight.follows_speeds = self.follows_speeds and not division.has_smallest_share


class WindowReport(NamedTuple):
    """A rank's measurements, the most steps that it prefetches, and its place in the data."""

    machine: int
    timings: list[Timing]
    fits_whole: bool
    ahead: int
    place: str


class PrefetchPlanner(StepPlanner):
    """Plans far enough ahead for loaders that prefetch the batches of later steps.

    Ranks report at the end of a window of steps, and read the reports at the end of the next one,
    so nobody waits. A new division holds from the first step that no rank has prefetched.

    Args:
        division, machine, follows_speeds, has_room_for: see ``StepPlanner``.
        window: the fewest steps of a window; the first one has half of them.
        advice: what to do if the ranks are at different places.

    Attributes:
        ahead: the most steps that this rank has prefetched when a step ends.
        joins: the number of machines that had joined the job when the windows began.
    """

    def __init__(
        self,
        division: StepDivision,
        machine: int,
        *,
        follows_speeds: bool,
        window: int,
        advice: str,
        has_room_for: Callable[[float], bool] = lambda _: False,
    ) -> None:
        super().__init__(
            division, machine, follows_speeds=follows_speeds, has_room_for=has_room_for
        )
        self.ahead = 0
        self._window = window
        self._advice = advice
        self.begin_windows(0)

    def begin_windows(self, first: int) -> None:
        """Measure speeds anew from step ``first`` on, since a joining machine has no times."""
        self.joins = self._session.roster.joins
        self._meter = SpeedMeter()
        self._timings.clear()
        self._window_end = first + math.ceil(self._window / 2)
        self._unsent: WindowReport | None = None
        self._sent: Gathering | None = None
        self._hears_of_steps = False

    def begin_step(self) -> None:
        """Send the pending speed report now; between steps ``gossip.steps`` would wait for it."""
        self._hears_of_steps = True
        self._send()

    def report(self, place: str) -> None:
        """Report this rank's step times after ``end_step``; all ranks pass the same ``place``."""
        self._send()
        if self.steps >= self._window_end:
            self._window_end += max(self._window, self._read(self._sent) if self._sent else 0)
            timings = self.take_timings()
            self._unsent = WindowReport(self._machine, timings, self.fits_whole, self.ahead, place)
        if not self._hears_of_steps:
            self._send()
        self._hears_of_steps = False

    def _send(self) -> None:
        if self._unsent is not None:
            self._sent = Gathering(self._unsent)
            self._unsent = None

    def _read(self, sent: Gathering) -> int:
        """Plan by the reports on the last window; return the steps in ``WINDOW_SECONDS``."""
        reports = sent.wait()
        every = [one for ranks in reports.values() for one in ranks]
        present = {rank for node in sample_weight_of(self._session).nodes for rank in node}
        places = {ranks[0].place for machine, ranks in reports.items() if machine in present}
        if len(places) > 1:
            listed = "; ".join(sorted(places))
            raise ConfigError(f"the ranks were at different places: {listed}. {self._advice}")
        self.hear(reports, self.steps + max(one.ahead for one in every))
        seconds = [Timing(*timing).seconds for one in every for timing in one.timings]
        return math.ceil(WINDOW_SECONDS / max(seconds)) if seconds else 0
