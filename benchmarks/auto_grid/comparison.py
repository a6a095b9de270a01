"""Launches the cells of ``benchmarks.auto_grid``, and makes their table.

A run's *cost* is its step, multiplied by the steps that ``tuning/steps_needed.py`` counts for its
options. The goal is a cost of ``"auto"`` within 10 % of the best candidate's.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any

from benchmarks.auto_grid.cells import CELLS, MARK, SIZES, Cell
from benchmarks.race.saving import ROOT, load
from tools.tables import Tables, markdown

STEM, GOAL = "auto-grid", 1.1

OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
}

Row = dict[str, Any]
"""What ``program.measure`` returns."""


def measure(cells: Iterable[Cell]) -> Iterator[Row]:
    """Yield the results; the cells of one model and link share a launch."""
    for (size, megabits), some in groupby(cells, lambda cell: (cell.size, cell.megabits)):
        program = sys.executable, "-m", "benchmarks.auto_grid.program"
        command = ["mpirun", "-np", f"{SIZES[size].ranks}", *program, *(one.name for one in some)]
        ours = {"GOSSIP_HVD_EMULATE_LINK": f"{megabits}mbit", "OMP_NUM_THREADS": "1"}
        environ = OPEN_MPI | os.environ | ours
        done = subprocess.run(
            command, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=1200
        )
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)} has failed:\n{done.stderr[-3000:]}")
        lines = done.stdout.splitlines()
        yield from (json.loads(line[len(MARK) :]) for line in lines if line.startswith(MARK))


def best_by_hand(row: Row) -> tuple[str, float]:
    """Return the options with the lowest cost, and the cost of ``"auto"`` over theirs."""
    by_hand = row["by_hand"]
    costs = {options: one["steps"] * one["seconds"] for options, one in by_hand.items()}
    best = min(costs, key=costs.__getitem__)
    return best, by_hand[row["chosen"]]["steps"] * row["seconds"] / costs[best]


def table(rows: Sequence[Row]) -> str:
    """Return a line for each of these cells."""
    head = (
        *("model", "Mbit/s", "optimizers", "late machines", '`"auto"` chose', "changes", "ms"),
        *("ms if typed", "best by hand", "ms", "time to the same loss, over the best"),
    )
    lines = []
    for row in rows:
        cell, (best, ratio) = CELLS[row["cell"]], best_by_hand(row)
        typed, fastest = (row["by_hand"][options]["seconds"] for options in (row["chosen"], best))
        job = SIZES[cell.size].title, cell.megabits, cell.optimizers, ("no", "yes")[cell.is_late]
        auto = f"`{row['chosen']}`", row["changes"], _ms(row["seconds"]), _ms(typed)
        lines.append([*map(str, (*job, *auto, f"`{best}`", _ms(fastest), f"{ratio:.2f}"))])
    return markdown(head, lines)


def summary(rows: Sequence[Row]) -> str:
    """Return the table for Results: the worst cell of each model, and a sentence on all cells."""
    ratios = {row["cell"]: best_by_hand(row)[1] for row in rows}
    ordered = sorted(rows, key=lambda row: ratios[row["cell"]])
    worst = {CELLS[row["cell"]].size: row for row in ordered}
    within = sum(ratio <= GOAL for ratio in ratios.values())
    return (
        f'In {within} of {len(rows)} jobs, `"auto"` is within {100 * (GOAL - 1):.0f} % of the best '
        f"candidate typed by hand. In the worst it takes **{max(ratios.values()):.2f} times** as "
        f"long. This is the worst job of each model:\n\n{table([*worst.values()])}"
    )


def _ms(seconds: float) -> str:
    return f"{1000 * seconds:.0f}"


TABLES: Tables = {"auto_grid": lambda: summary(load(STEM)["rows"])}
