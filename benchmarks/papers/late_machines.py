"""``recipe="auto"`` against Horovod when machines are late: the cases and their tables.

Sixteen nodes exchange over shared memory, so the link is no bottleneck. They train the perceptron,
since two cores are too few for so many ResNets. All entrants get the same delays.
All settings were fixed before the runs, in trials with the seed 0.
"""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import Case, Runs, finals, read_runs, spread
from benchmarks.papers.entrants import AUTO
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3
NODES, STEPS, SLEEP = 16, 200, 0.25

TITLES = {
    "none": "no late machines",
    "jitter": "steps vary by 30 %",
    "pauses": "one step in 20 takes four times as long",
}
DEFAULT = "Crossover-SGD"

ROWS = (
    ("", "none", (AUTO, "Horovod")),
    ("", "jitter", ("Horovod", DEFAULT, AUTO)),
    ("", "pauses", ("Horovod", DEFAULT, AUTO)),
    ("Keras: ", "jitter", (AUTO, "Horovod")),
    ("Keras: ", "pauses", ("Horovod", AUTO)),
)
"""The table of steps: the prefix of the entrants' names, the delays, and the entrants."""

WHOLE = "pauses"
"""The delays with which whole runs are compared over all seeds."""


def case(name: str, delays: str, seed: int = SEEDS[0]) -> Case:
    """Return the settings of a run."""
    return Case(name, seed, STEPS, ranks=NODES, sleep=SLEEP, delays=delays, task="perceptron")


def cases() -> list[Case]:
    """Return all runs."""
    steps = [case(prefix + name, delays) for prefix, delays, names in ROWS for name in names]
    return steps + [case(name, WHOLE, seed) for seed in SEEDS[1:] for name in ("Horovod", AUTO)]


def steps_table(runs: Runs) -> str:
    """Return the mean step of each entrant, beside what the sleep alone allows."""
    rows = []
    for prefix, delays, names in ROWS:
        sleeps = case(names[0], delays).sleeps[1:]
        steps = {name: runs[case(prefix + name, delays)]["step"] for name in names}
        seconds = [sleeps.mean(axis=0).max(), sleeps.max(axis=1).mean()]
        seconds += [steps.get(name) for name in ("Horovod", DEFAULT, AUTO)]
        cells = [f"{1e3 * one:.0f}" if one else "" for one in seconds]
        rows.append([prefix + TITLES[delays], *cells, f"**{steps['Horovod'] / steps[AUTO]:.2f}**"])
    head = ["", "*the slowest node alone*", "*a barrier*", "Horovod", "our default", AUTO]
    return markdown([*head, "speed-up"], rows)


def _finals(runs: Runs, name: str, figure: str) -> np.ndarray:
    return finals(runs, [case(name, WHOLE, seed) for seed in SEEDS], figure)


def _speed_ups(runs: Runs) -> np.ndarray:
    return _finals(runs, "Horovod", "seconds") / _finals(runs, AUTO, "seconds")


def whole_table(runs: Runs) -> str:
    """Return the time and the final accuracy of whole runs."""
    rows = [
        [
            name,
            spread(_finals(runs, name, "seconds"), 0),
            spread(_speed_ups(runs), 2) if name == AUTO else "",
            spread(100 * _finals(runs, name, "accuracy"), 2),
            spread(_finals(runs, name, "loss"), 3),
        ]
        for name in ("Horovod", AUTO)
    ]
    return markdown(["", "whole run, s", "speed-up", "final accuracy, %", "test loss"], rows)


def report(runs: Runs) -> str:
    """Return all tables."""
    return f"{whole_table(runs)}\n{steps_table(runs)}"


TABLES: Tables = {
    "late_runs": lambda: whole_table(read_runs()),
    "late_steps": lambda: steps_table(read_runs()),
}
