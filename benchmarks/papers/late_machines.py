"""Whole runs against Horovod on a fast link, also with late machines: the cases and their table.

Sixteen nodes exchange over shared memory, so the link is no bottleneck. They train the perceptron,
since two cores are too few for so many ResNets. All entrants get the same delays.
All settings were fixed before the runs, in trials with the seed 0.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from benchmarks.papers.cases import Case, Runs, finals, read_runs, spread
from benchmarks.papers.entrants import AUTO_METHOD, DEFAULT
from tools.tables import Tables, markdown

SEEDS = (1,)
NODES, STEPS, SLEEP = 16, 200, 0.25
BASELINE = "Horovod"

TITLES = {"none": "none", "jitter": "jitter", "pauses": "stalls"}


class Row(NamedTuple):
    """One of our entrants and Horovod's, with the same delays and seeds."""

    entrant: str
    delays: str
    nodes: int = NODES

    def cases(self, name: str) -> list[Case]:
        """Return the runs of the entrant with this name."""
        return [
            Case(name, seed, STEPS, 0, self.nodes, SLEEP, self.delays, task="perceptron")
            for seed in SEEDS
        ]

    def speed_ups(self, runs: Runs) -> np.ndarray:
        """Return the time of Horovod's whole run over ours, for each seed."""
        theirs, ours = self._finals(runs, "seconds")
        return theirs / ours

    def points_lost(self, runs: Runs) -> np.ndarray:
        """Return the points of accuracy by which we end below Horovod, for each seed."""
        theirs, ours = self._finals(runs, "accuracy")
        return 100 * (theirs - ours)

    def _finals(self, runs: Runs, figure: str) -> list[np.ndarray]:
        return [finals(runs, self.cases(name), figure) for name in (BASELINE, self.entrant)]


ROWS = (
    Row(DEFAULT, "none"),
    Row(DEFAULT, "none", nodes=2),  # Each has a core, as in a real job.
    Row(AUTO_METHOD, "jitter"),
    Row(AUTO_METHOD, "pauses"),
)


def cases() -> list[Case]:
    """Return all runs."""
    return [case for row in ROWS for name in (BASELINE, row.entrant) for case in row.cases(name)]


def report(runs: Runs) -> str:
    """Return the speed-up of each row's whole runs, and the accuracy that it costs."""
    lines = [
        [
            row.entrant,
            f"{row.nodes}",
            TITLES[row.delays],
            f"**{spread(row.speed_ups(runs), 2)}**",
            spread(row.points_lost(runs), 2).replace("-", "−"),
        ]
        for row in ROWS
    ]
    return markdown(["", "nodes", "delays", "speed-up", "points of accuracy below Horovod"], lines)


TABLES: Tables = {"late_runs": lambda: report(read_runs())}
