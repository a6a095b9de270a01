"""The seconds of a whole run on the slow link, from its choices and the times of short runs."""

from __future__ import annotations

from statistics import fmean

from benchmarks.kinds.cases import (
    FIRST_STEPS,
    HOROVOD_FP16,
    LONG,
    NODES,
    SLEEP,
    TRANSFER_OVER_COMPUTE,
    by_seed,
    on_link,
)
from benchmarks.papers.cases import Case, Run, Runs
from benchmarks.papers.entrants import ALL_REDUCES, DEFAULT

LAG = 16
"""A job acts on a verdict of its check within so many steps."""

BIT_SECONDS = 2 * (NODES - 1) / NODES * TRANSFER_OVER_COMPUTE * SLEEP / 32
"""What the link needs for one further bit of each weight."""


def choices_by_step(run: Run) -> list[str]:
    """Return the all-reduce of each step; a run stores each choice with the number of its steps."""
    return [choice for choice, steps in run["choices"] for _ in range(steps)]


def later_entrants(simulated: Run) -> list[str]:
    """Return for each step after the first ones the entrant whose time it takes.

    A job without a quantized all-reduce goes on as its timed run has ended.
    """
    choices = choices_by_step(simulated)[FIRST_STEPS - LAG : -LAG]
    return [choice if choice in ALL_REDUCES else DEFAULT for choice in choices]


def timed_cases(runs: Runs, kind: str) -> list[Case]:
    """Return the timed runs that a kind needs, given its simulated ones."""
    later = (one for case in by_seed(DEFAULT, kind, LONG) for one in later_entrants(runs[case]))
    return [on_link(entrant, kind) for entrant in dict.fromkeys((HOROVOD_FP16, DEFAULT, *later))]


def settled_step(timed: Run) -> float:
    """Return the mean seconds of the later half of a run's steps."""
    seconds = timed["step_seconds"]
    return fmean(seconds[len(seconds) // 2 :])


def whole_seconds(runs: Runs, case: Case) -> float:
    """Return the time of a simulated run of the default; its first steps have been measured."""
    later = (settled_step(runs[on_link(one, case.task)]) for one in later_entrants(runs[case]))
    first = sum(runs[on_link(DEFAULT, case.task)]["step_seconds"])
    return float(first + sum(later) + BIT_SECONDS * runs[case]["further_bits"])


def speed_up(runs: Runs, kind: str) -> float:
    """Return the time of Horovod's long run in fp16, divided by the mean of the default's."""
    ours = fmean(whole_seconds(runs, case) for case in by_seed(DEFAULT, kind, LONG))
    return LONG * settled_step(runs[on_link(HOROVOD_FP16, kind)]) / ours
