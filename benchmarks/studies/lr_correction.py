"""How many steps does gossip need for all-reduce's loss, with and without ``lr_correction``?"""

from __future__ import annotations

import itertools
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.studies.claims import Finding
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.results import FOLDER, Results
from benchmarks.studies.sparse_scaling import difference_of, finding_of
from gossip_hvd.auto.steps_needed import OptimizerKind
from tools.tables import Tables, markdown

SEEDS, TUNING_SEEDS = (1, 2, 3, 4, 5), (100, 101)
NODES = 4, 8, 16
TIMINGS = {"blocking": "undelayed", "delayed": "delayed"}

RATES = {0.25: "a quarter of the best rate", 1.0: "the best rate"}
"""Multiples of the learning rate that is best for all-reduce."""

GOALS = {0.25: 1.1, 1.0: 1.25}
"""For each of ``RATES``, the multiple of all-reduce's steps that 8 undelayed nodes may need."""

LENGTHS = 0.25, 0.4, 0.6, 1 / 1.25, 1 / 1.1, 1.0
"""The parts of the steps that all-reduce takes. Each is a whole run, since the rate falls to 0."""


class Cell(NamedTuple):
    """The settings of gossip's runs, one for each seed; ``rate`` is a key of ``RATES``.

    ``corrected`` stands for ``lr_correction``, and ``drift`` for ``drift_correction``.
    """

    rate: float
    nodes: int
    timing: str
    corrected: bool
    drift: bool = False
    wire_dtype: str | None = None


@dataclass(frozen=True)
class CorrectionStudy:
    """Gossip against all-reduce on one task, with the same batches and hyperparameters.

    Attributes:
        title: the heading.
        about: a description of the runs.
        task: its name in ``sparse_runs``.
        steps: of gossip.
        batch: the samples of all nodes in a step.
        candidates: the learning rates among which all-reduce's best is found.
        optimizer: ``"AdamW"``, or ``"SGD"``, which the option does not change.
        seeds: of the runs that are compared.
        lengths: see ``LENGTHS``.
    """

    title: str
    about: str
    task: str
    steps: int
    batch: int
    candidates: Sequence[float]
    optimizer: str = "AdamW"
    seeds: Sequence[int] = SEEDS
    lengths: Sequence[float] = LENGTHS

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        result = trained(json.loads(key))
        return {name: result[name] for name in ("loss", "factor", "python") if name in result}

    @property
    def cells(self) -> list[Cell]:
        """All settings of gossip."""
        corrected = (False,) if self.optimizer == "SGD" else (True, False)
        return [Cell(*cell) for cell in itertools.product(RATES, NODES, TIMINGS, corrected)]

    def wanted(self, found: Found) -> list[str]:
        """Return the missing runs: first those that tune the rate, then all others seed by seed."""
        keys = [self._key(rate, seed) for rate in self.candidates for seed in TUNING_SEEDS]
        if all(key in found for key in keys):
            runs = itertools.product(dict.fromkeys(one.rate for one in self.cells), self.lengths)
            rows = [self._allreduce_keys(found, *run) for run in runs]
            rows += [self._gossip_keys(found, cell) for cell in self.cells]
            keys = [key for of_seed in zip(*rows, strict=True) for key in of_seed]
        return [key for key in keys if key not in found]

    def best_rate(self, found: Found) -> float:
        """Return the candidate with which all-reduce has the lowest loss."""

        def loss(rate: float) -> float:
            return sum(_losses(found, [self._key(rate, seed) for seed in TUNING_SEEDS]))

        return min(self.candidates, key=loss)

    def _key(self, rate: float, seed: int, **more: Any) -> str:
        """By default the run is all-reduce, which is one node with the batches of all."""
        run = {"task": self.task, "optimizer": self.optimizer, "batch": self.batch, "seed": seed}
        run |= {"rule": "all-reduce", "nodes": 1, "steps": self.steps, "rate": rate}
        return json.dumps(run | more)

    def _allreduce_keys(self, found: Found, rate: float, length: float) -> list[str]:
        steps = round(length * self.steps)
        return [self._key(rate * self.best_rate(found), seed, steps=steps) for seed in self.seeds]

    def _gossip_keys(self, found: Found, cell: Cell) -> list[str]:
        more = {"drift_correction": cell.drift, "wire_dtype": cell.wire_dtype}
        options = {"timing": cell.timing} | {name: value for name, value in more.items() if value}
        run = {"rule": "options", "options": options, "nodes": cell.nodes}
        run["lr_correction"] = cell.corrected
        return [self._key(cell.rate * self.best_rate(found), seed, **run) for seed in self.seeds]

    def allreduce_losses(self, found: Found, rate: float, length: float = 1.0) -> list[float]:
        """Return the loss of each seed; none until all have run."""
        return _losses(found, self._allreduce_keys(found, rate, length))

    def losses(self, found: Found, cell: Cell) -> list[float]:
        """Return gossip's loss for each seed; none until all have run."""
        return _losses(found, self._gossip_keys(found, cell))

    def steps_needed(self, found: Found, cell: Cell, higher_by: float = 0.0) -> float:
        """Return gossip's steps, divided by those in which all-reduce reaches the same mean loss.

        The result lies within the range of all-reduce's runs; it is NaN if runs are missing.
        ``higher_by`` is added to gossip's loss.
        """
        curve = [_mean(self.allreduce_losses(found, cell.rate, length)) for length in self.lengths]
        gains, gain = -np.minimum.accumulate(curve), -_mean(self.losses(found, cell)) - higher_by
        if math.isnan(gains.sum() + gain):
            return math.nan
        return math.exp(-np.interp(gain, gains, np.log(self.lengths)))

    def findings(self, found: Found) -> list[Finding]:
        """Return the verdicts on the goals, and on whether the option ever does harm."""
        is_adamw, findings = self.optimizer != "SGD", []
        subject = "`lr_correction`" if is_adamw else "SGD"
        for rate, goal in GOALS.items():
            claim = (
                f"With {subject} at {RATES[rate]}, 8 undelayed nodes need at most {goal:g} times "
                "all-reduce's steps."
            )
            ours = self.losses(found, Cell(rate, 8, "blocking", is_adamw))
            lead = difference_of(self.allreduce_losses(found, rate, 1 / goal), ours)
            findings.append(finding_of(claim, "the shorter all-reduce − gossip", lead))
        if is_adamw:
            findings += [self._harmlessness(found, timing) for timing in TIMINGS]
        return findings

    def _harmlessness(self, found: Found, timing: str) -> Finding:
        claim = f"Up to the best rate, the option lowers the loss of {TIMINGS[timing]} gossip."
        gains = {}
        for cell in self.cells:
            if cell.corrected and cell.timing == timing:
                without = self.losses(found, cell._replace(corrected=False))
                gains[cell] = difference_of(without, self.losses(found, cell))
        known = {cell: gain for cell, gain in gains.items() if gain is not None}
        if len(known) < len(gains):
            return Finding(claim, "not run", "")
        cell = min(known, key=lambda one: known[one].mean)
        where = f" That is the worst case: {cell.nodes} nodes at {RATES[cell.rate]}."
        return finding_of(claim, "gossip without the option − with it", known[cell], where)

    def table(self, found: Found) -> list[Sequence[str]]:
        """Return the mean loss and the steps needed, for all settings."""
        options = "rate", "nodes", "timing", "lr_correction", "drift_correction", "wire_dtype"
        rows: list[Sequence[str]] = [(*options, "loss", "all-reduce's", "steps needed")]
        for cell in self.cells:
            losses = self.losses(found, cell), self.allreduce_losses(found, cell.rate)
            settings = f"{cell.rate * self.best_rate(found):g}", *map(str, cell[1:])
            means = (f"{_mean(some):.3f}" for some in losses)
            rows.append((*settings, *means, f"{self.steps_needed(found, cell):.2f}"))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the steps that undelayed gossip needs, over the number of nodes."""
        lines = dict.fromkeys((cell.rate, cell.corrected) for cell in self.cells)
        with picture(path) as axes:
            for (rate, corrected), colour, marker in zip(lines, COLOURS, MARKERS, strict=False):
                cells = [Cell(rate, nodes, "blocking", corrected) for nodes in NODES]
                needed = [self.steps_needed(found, cell) for cell in cells]
                label = RATES[rate] + ", lr_correction" * corrected
                axes.plot(NODES, needed, color=colour, marker=marker, label=label)
            axes.set_xscale("log", base=2)
            axes.set_xticks(NODES, [*map(str, NODES)])
            axes.set(title=self.title, xlabel="nodes", ylabel="steps ÷ all-reduce's steps")
            axes.legend(frameon=False)


def _losses(found: Found, keys: Sequence[str]) -> list[float]:
    return [found[key]["loss"] for key in keys] if all(key in found for key in keys) else []


def _mean(losses: Sequence[float]) -> float:
    return statistics.fmean(losses or [math.nan])


CORRECTION_PRETRAINED = CorrectionStudy(
    title="The learning rate in fine-tuning",
    about="The pretrained BERT takes 80 steps of AdamW (β = 0.9, 0.99) on the docstrings of "
    "Python's library, with clipping, and a rate that rises for a tenth of the steps and falls in "
    "a straight line. The nodes divide a batch of 16 pieces, and gossip by Crossover-SGD in "
    "float32. All-reduce has the same batches, and runs for a quarter of these steps up to all of "
    "them; its steps for gossip's loss are interpolated between whole runs. Its best rate is found "
    "with two other seeds, in a doubling series. The five seeds were fixed beforehand.",
    task="docstrings",
    steps=80,
    batch=16,
    candidates=(2.5e-4, 5e-4, 1e-3, 2e-3),
)

CORRECTION_TEXT = CorrectionStudy(
    title="The learning rate from scratch",
    about="The same for the transformer with 120,000 weights, which takes 200 steps on pieces of "
    "32 characters.",
    task="short text",
    steps=200,
    batch=16,
    candidates=(4e-3, 8e-3, 0.016, 0.032),
)

CORRECTION_SGD = CorrectionStudy(
    title="The learning rate with SGD",
    about="The same for a perceptron on Fashion-MNIST, which takes 200 steps of SGD with momentum "
    "0.9 on 128 images, without clipping or warm-up. The option changes nothing here.",
    task="dense",
    steps=200,
    batch=128,
    candidates=(0.025, 0.05, 0.1, 0.2),
    optimizer="SGD",
)

STUDIES = {
    "correction_pretrained": CORRECTION_PRETRAINED,
    "correction_text": CORRECTION_TEXT,
    "correction_sgd": CORRECTION_SGD,
}

KINDS = {
    OptimizerKind.SGD: (("correction_sgd",), False),
    OptimizerKind.ADAPTIVE: (("correction_pretrained", "correction_text"), False),
    OptimizerKind.CORRECTED: (("correction_pretrained", "correction_text"), True),
}
"""The studies that each kind of optimizer has, and whether its runs have the option."""

TASKS = {
    "correction_pretrained": "fine-tuning, AdamW",
    "correction_text": "from scratch, AdamW",
    "correction_sgd": "images, SGD",
}


def stored_steps(name: str, cell: Cell) -> float:
    """Return ``steps_needed`` of the study with this name, from its stored runs."""
    return STUDIES[name].steps_needed(Results(FOLDER / f"{name}.json"), cell)


def mean_steps(kind: OptimizerKind, nodes: int, timing: str) -> float:
    """Return the multiple that ``plan`` and ``"auto"`` count: the mean over tasks and rates."""
    names, corrected = KINDS[kind]
    runs = itertools.product(names, RATES)
    return statistics.fmean(
        stored_steps(name, Cell(rate, nodes, timing, corrected)) for name, rate in runs
    )


def steps_table() -> str:
    """Return the table of Results: the multiples of all-reduce's steps, undelayed and delayed."""
    rows = []
    for name, study in STUDIES.items():
        for rate, corrected in dict.fromkeys((one.rate, one.corrected) for one in study.cells):
            cells = (
                " / ".join(
                    f"{stored_steps(name, Cell(rate, nodes, timing, corrected)):.2f}"
                    for timing in TIMINGS
                )
                for nodes in NODES
            )
            option = "" if study.optimizer == "SGD" else "**with**" if corrected else "without"
            rows.append([TASKS[name], RATES[rate], option, *cells])
    head = ["task", "learning rate", "`lr_correction`", *(f"{nodes} nodes" for nodes in NODES)]
    return markdown(head, rows)


TABLES: Tables = {"lr_correction": steps_table}
