"""What does ``drift_correction`` save, and how many steps does gossip need on 32 and 64 nodes?"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.studies import lr_correction
from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.lr_correction import LENGTHS, RATES, SEEDS, TIMINGS, Cell, CorrectionStudy
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.results import FOLDER, Results
from benchmarks.studies.sparse_scaling import difference_of, finding_of
from gossip_hvd.auto.steps_needed import OptimizerKind
from tools.tables import Tables, markdown

BEST = 1.0
"""The key of all-reduce's best rate in ``RATES``."""

GOALS = {8: 1.15, 16: 1.3}
"""By nodes, the multiple of all-reduce's steps that delayed AdamW may need at the best rate."""

MANY_NODES = 16, 32, 64


@dataclass(frozen=True)
class DriftStudy(CorrectionStudy):
    """A ``CorrectionStudy`` with settings of its own, some of which have ``drift_correction``.

    Attributes:
        settings: of gossip's runs.
    """

    settings: Sequence[Cell] = ()

    @property
    def cells(self) -> list[Cell]:
        """All settings of gossip."""
        return [*self.settings]

    def has_goal(self, cell: Cell) -> bool:
        """Return whether one of ``GOALS`` is about these settings."""
        is_delayed_adamw = self.optimizer != "SGD" and cell.timing == "delayed"
        return cell.drift and is_delayed_adamw and cell.nodes in GOALS

    def findings(self, found: Found) -> list[Finding]:
        """Return the verdicts on the goals, and on whether the option lowers the loss."""
        cells = [cell for cell in self.cells if cell.drift and cell.timing == "delayed"]
        is_adamw = self.optimizer != "SGD"
        findings = [self._goal(found, cell) for cell in cells if self.has_goal(cell)]
        findings.append(self._gain(found, cells, corrected=is_adamw))
        if is_adamw:
            findings.append(self._gain(found, cells, corrected=False))
        return findings

    def _goal(self, found: Found, cell: Cell) -> Finding:
        goal, wire = GOALS[cell.nodes], f" in {cell.wire_dtype}" if cell.wire_dtype else ""
        claim = (
            f"With both corrections, {cell.nodes} delayed nodes{wire} need at most {goal:g} times "
            "all-reduce's steps."
        )
        return finding_of(claim, "the shorter all-reduce − gossip", self._lead(found, cell, goal))

    def _lead(self, found: Found, cell: Cell, multiple: float) -> Interval | None:
        """Return the loss of all-reduce with so many times fewer steps, minus gossip's."""
        curves = zip(*(self.allreduce_losses(found, BEST, n) for n in self.lengths), strict=False)
        shorter = [np.interp(-math.log(multiple), np.log(self.lengths), one) for one in curves]
        return difference_of([*map(float, shorter)], self.losses(found, cell))

    def steps_interval(self, found: Found, cell: Cell) -> tuple[float, float]:
        """Return the 95 % interval of ``steps_needed`` at the best rate, over the paired seeds.

        It is that of the difference to all-reduce's loss where their means are equal, in steps.
        """
        lead = self._lead(found, cell, self.steps_needed(found, cell))
        half = lead.half if lead else math.nan
        return self.steps_needed(found, cell, -half), self.steps_needed(found, cell, half)

    def _gain(self, found: Found, cells: Sequence[Cell], *, corrected: bool) -> Finding:
        other = "`lr_correction` alone" if corrected else "no correction"
        claim = f"Delayed gossip ends lower with `drift_correction` than with {other}."
        gains = {}
        for cell in cells:
            without = Cell(cell.rate, cell.nodes, cell.timing, corrected)
            gain = difference_of(self.losses(found, without), self.losses(found, cell))
            if gain is None:
                return Finding(claim, "not run", "")
            gains[cell] = gain
        worst = min(gains, key=lambda cell: gains[cell].mean)
        where = f" That is the worst case: {worst.nodes} nodes."
        return finding_of(claim, "gossip without the option − with it", gains[worst], where)

    def plot(self, found: Found, path: Path) -> None:
        """Draw the steps that delayed gossip needs at the best rate, over the number of nodes."""
        lines: dict[str, list[Cell]] = {}
        for cell in self.cells:
            if (cell.rate, cell.timing) == (BEST, "delayed"):
                lines.setdefault(_options(cell).replace("`", ""), []).append(cell)
        nodes = sorted({cell.nodes for cell in self.cells})
        with picture(path) as axes:
            for (label, cells), colour, marker in zip(
                lines.items(), COLOURS, MARKERS, strict=False
            ):
                needed = [self.steps_needed(found, cell) for cell in cells]
                counts = [cell.nodes for cell in cells]
                axes.plot(counts, needed, color=colour, marker=marker, label=label)
            axes.set_xscale("log", base=2)
            axes.set_xticks(nodes, [*map(str, nodes)])
            axes.set(title=self.title, xlabel="nodes", ylabel="steps ÷ all-reduce's steps")
            axes.legend(frameon=False)


def _options(cell: Cell) -> str:
    corrections = ["`lr_correction`"] * cell.corrected + ["`drift_correction`"] * cell.drift
    text = "both" if corrections[1:] else "".join(corrections) or "none"
    return f"{text}, {cell.wire_dtype}" if cell.wire_dtype else text


def _on_the_task_of(
    study: CorrectionStudy, title: str, about: str, *more: Cell, seeds: Sequence[int] = SEEDS
) -> DriftStudy:
    """Return a study that shares all-reduce's runs, and those without the option, with another."""
    settings = [
        Cell(BEST, nodes, "delayed", corrected, drift)
        for corrected, drift in ((False, False), (True, False), (True, True))
        for nodes in GOALS
    ]
    task = study.task, study.steps, study.batch, study.candidates
    return DriftStudy(title, about, *task, seeds=seeds, settings=(*settings, *more))


def _on_many_nodes(optimizer: str, **study: Any) -> DriftStudy:
    is_adamw = optimizer != "SGD"
    corrected = (False, True) if is_adamw else (False,)
    without = (Cell(*cell) for cell in itertools.product(RATES, MANY_NODES, TIMINGS, corrected))
    timings = TIMINGS if is_adamw else ["delayed"]  # The option does not change undelayed SGD.
    with_option = (Cell(BEST, n, timing, is_adamw, True) for n in MANY_NODES for timing in timings)
    return DriftStudy(
        task="narrow",
        steps=200,
        batch=128,
        optimizer=optimizer,
        seeds=(1, 2, 3),
        lengths=(0.04, 0.08, 0.15, *LENGTHS),
        settings=(*without, *with_option),
        **study,
    )


STUDIES = {
    "drift_pretrained": _on_the_task_of(
        lr_correction.CORRECTION_PRETRAINED,
        "Drift in fine-tuning",
        "The runs of `correction_pretrained` at all-reduce's best rate with delayed timing, and "
        "the same with `drift_correction`. The three seeds were fixed beforehand.",
        seeds=SEEDS[:3],
    ),
    "drift_text": _on_the_task_of(
        lr_correction.CORRECTION_TEXT,
        "Drift from scratch",
        "The same for `correction_text` with five seeds, on 16 nodes also in int4. The option's "
        "rules were chosen on the AdamW tasks, with the two seeds that tune the rate.",
        Cell(BEST, 16, "delayed", True, True, "int4"),
    ),
    "many_nodes_adamw": _on_many_nodes(
        "AdamW",
        title="Up to 64 nodes with AdamW",
        about="A cheaper task: a perceptron with 12,000 weights takes 200 steps on 128 images of "
        "Fashion-MNIST, so each of 64 nodes has two. Optimizer and schedule are those of "
        "`correction_text`. The three seeds were fixed beforehand.",
        candidates=(4e-3, 8e-3, 0.016, 0.032, 0.064),
    ),
    "many_nodes_sgd": _on_many_nodes(
        "SGD",
        title="Up to 64 nodes with SGD",
        about="The same with the optimizer and schedule of `correction_sgd`.",
        candidates=(0.025, 0.05, 0.1, 0.2, 0.4),
    ),
}

TASKS = {
    "drift_pretrained": "fine-tuning, AdamW",
    "drift_text": "from scratch, AdamW",
    "many_nodes_adamw": "a small perceptron, AdamW",
    "many_nodes_sgd": "a small perceptron, SGD",
}


def stored_steps(name: str, cell: Cell) -> float:
    """Return ``steps_needed`` of the study with this name, from its stored runs."""
    return STUDIES[name].steps_needed(Results(FOLDER / f"{name}.json"), cell)


def mean_steps(kind: OptimizerKind, nodes: int, timing: str) -> float:
    """Return the multiple that ``"auto"`` counts on 32 or 64 nodes.

    It is that of ``lr_correction.mean_steps`` on 16 nodes, times its growth on the cheaper task.
    """
    name = "many_nodes_sgd" if kind is OptimizerKind.SGD else "many_nodes_adamw"
    corrected = kind is OptimizerKind.CORRECTED
    many, sixteen = (
        sum(stored_steps(name, Cell(rate, count, timing, corrected)) for rate in RATES)
        for count in (nodes, 16)
    )
    return lr_correction.mean_steps(kind, 16, timing) * many / sixteen


def remaining_part(kind: OptimizerKind, timing: str) -> float:
    """Return the part of gossip's further steps that the option leaves, in the mean of all runs."""
    parts = [
        (stored_steps(name, cell) - 1) / (stored_steps(name, Cell(*cell[:4])) - 1)
        for name, study in STUDIES.items()
        if (study.optimizer == "SGD") == (kind is OptimizerKind.SGD)
        for cell in study.cells
        if cell.drift and cell.timing == timing
    ]
    return float(np.mean(parts))


def steps_table() -> str:
    """Return the table of Results: the multiples of delayed gossip at the best rate."""
    nodes, rows = sorted({*GOALS, *MANY_NODES}), dict[tuple[str, str], dict[int, str]]()
    for name, study in STUDIES.items():
        for cell in study.cells:
            if (cell.rate, cell.timing) == (BEST, "delayed"):
                row = rows.setdefault((TASKS[name], _options(cell)), {})
                row[cell.nodes] = f"{stored_steps(name, cell):.2f}"
                if study.has_goal(cell):
                    low, high = study.steps_interval(Results(FOLDER / f"{name}.json"), cell)
                    row[cell.nodes] += f" ({low:.2f}–{high:.2f})"
    head = ["task", "correction", *(f"{count} nodes" for count in nodes)]
    return markdown(head, [[*key, *(row.get(n, "") for n in nodes)] for key, row in rows.items()])


TABLES: Tables = {"drift_correction": steps_table}
