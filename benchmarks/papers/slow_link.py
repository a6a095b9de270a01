"""The default against Horovod in fp16 and PowerSGD: the cases and their table.

The testbed has the proportions of ResNet-50 on gigabit Ethernet: one float32 copy of the model
takes five times as long on the link as a step computes.
"""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import Case, Runs, finals, read_runs
from benchmarks.papers.entrants import DEFAULT, MODEL_BYTES, POWERSGD
from benchmarks.studies.claims import Interval
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3, 4, 5
STEPS, TIMED_STEPS = 400, 50
SLEEP, TRANSFER_OVER_COMPUTE = 0.3, 5

BASELINE, OURS = "Horovod, fp16", f"Lightning: {DEFAULT}"
NAMES = BASELINE, OURS, *POWERSGD


def megabits_for(model_bytes: int) -> float:
    """Return the rate of a link that has these proportions for a model of this size."""
    return 8e-6 * model_bytes / (TRANSFER_OVER_COMPUTE * SLEEP)


MEGABITS = round(megabits_for(MODEL_BYTES), 2)


def on_link(name: str) -> Case:
    """Return the timed run; PowerSGD's is short, since all its later steps take equally long."""
    steps = TIMED_STEPS if name in POWERSGD else STEPS
    return Case(name, SEEDS[0], steps, MEGABITS, sleep=SLEEP)


def by_seed(name: str) -> list[Case]:
    """Return a whole run for each seed; ours has only the first, since it chooses by the link."""
    untimed = [Case(name, seed, STEPS) for seed in SEEDS]
    if name in POWERSGD:
        return untimed
    return [on_link(name)] if name == OURS else [on_link(name), *untimed[1:]]


def cases() -> list[Case]:
    """Return all runs."""
    return [case for name in NAMES for case in (on_link(name), *by_seed(name))]


def whole_seconds(runs: Runs, name: str) -> float:
    """Return the time of a whole run on the link; that of a short run is extrapolated."""
    case = on_link(name)
    missing_steps = STEPS - case.steps
    return float(runs[case]["seconds"][-1] + missing_steps * runs[case]["later_step"])


def _paired(differences: np.ndarray, digits: int) -> str:
    """Return the mean difference ± its 95 % interval; that of one seed stands alone."""
    text = f"{differences.mean():+.{digits}f}".replace("-", "−")
    if len(differences) == 1:
        return text
    return f"{text} ±{Interval.of(list(differences)).half:.{digits}f}"


def _against_baseline(runs: Runs, name: str) -> list[str]:
    """Return the differences in accuracy and loss to Horovod's runs with the same seeds."""
    own = by_seed(name)
    theirs = by_seed(BASELINE)[: len(own)]
    points = 100 * (finals(runs, own, "accuracy") - finals(runs, theirs, "accuracy"))
    percent = 100 * (finals(runs, own, "loss") / finals(runs, theirs, "loss") - 1)
    return [_paired(points, 2), _paired(percent, 1)]


def report(runs: Runs) -> str:
    """Return a row for each entrant."""
    rows = []
    for name in NAMES:
        seconds = whole_seconds(runs, name)
        rows.append(
            [
                f"**{name}**" if name == BASELINE else name,
                *(["", ""] if name == BASELINE else _against_baseline(runs, name)),
                f"{seconds:.0f}" if on_link(name).steps == STEPS else f"*{seconds:.0f}*",
                f"{whole_seconds(runs, BASELINE) / seconds:.2f}",
            ]
        )
    head = ["", "accuracy, points", "test loss, % more", "whole run, s", "speed-up"]
    return markdown(head, rows)


TABLES: Tables = {"slow_link": lambda: report(read_runs())}
