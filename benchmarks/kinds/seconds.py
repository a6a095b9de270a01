"""The seconds of a whole run on the slow link, from its steps and the times of a short run."""

from __future__ import annotations

from statistics import fmean
from typing import Any

from benchmarks.papers.cases import Run

SETTLING = 8
"""After a change of options, so many steps still have checks and a review of that change."""


def name_of(config: Any) -> str:
    """Return the text under which a run stores a candidate of ``method="auto"``."""
    return f"{config.method if config.is_host else config}"


def choices_by_step(run: Run) -> list[str]:
    """Return the options of each step; a run stores each choice with the number of its steps."""
    return [choice for choice, steps in run["choices"] for _ in range(steps)]


def settled_step(timed: Run, choice: str) -> float:
    """Return the mean seconds of the timed steps with these options, after they have settled.

    Of a few steps, the later half counts.
    """
    steps = zip(choices_by_step(timed), timed["step_seconds"], strict=True)
    seconds = [one for options, one in steps if options == choice]
    return fmean(seconds[min(SETTLING, len(seconds) // 2) :])


def whole_seconds(timed: Run, choices: list[str]) -> float:
    """Return the time of a run whose steps have these options, with the final merge.

    A step that the timed run has made with the same options takes its measured time, and any
    other step that of a settled step with its options.
    """
    measured = dict(zip(enumerate(choices_by_step(timed)), timed["step_seconds"], strict=True))
    settled = {choice: settled_step(timed, choice) for choice in {*choices}}
    steps = (measured.get((step, one), settled[one]) for step, one in enumerate(choices))
    return float(sum(steps) + timed["merge_seconds"])
