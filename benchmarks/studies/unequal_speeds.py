"""Does a slower machine add its speed to ``recipe="sparse"``, if batches are divided by speed?"""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.sparse import ALLREDUCE, RATIO, SPARSE
from benchmarks.studies.sparse_scaling import crossing, difference_of, finding_of
from gossip_hvd.job.batches.shares import Batching, balanced

Speeds = tuple[float, ...]

ROWS: dict[str, tuple[Speeds, float]] = {
    "1, ⅓": ((1, 1 / 3), 1.15),
    "1, ½, ½, ¼": ((1, 1 / 2, 1 / 2, 1 / 4), 1.7),
}
"""The machines' speeds, and how many times as fast as the first one they should reach a loss."""

ALONE = (0.25, 0.5, 1, 1.15, 1.7, 2.4)
"""The multiples of the wall time that the fastest machine trains alone; each is a run."""

EQUAL, UNWEIGHTED, WEIGHTED = "equal batches", "by speed, not weighted", "by speed"
EXACT = "all-reduce by speed"
RULES = (EQUAL, UNWEIGHTED, WEIGHTED, EXACT)


@dataclass(frozen=True)
class SpeedsStudy:
    """Machines of unequal speed against the fastest one alone, in the same wall time.

    A step takes as long as the slowest machine computes; the link is hidden.

    Attributes:
        title: the heading.
        about: a description of the runs.
        task: its name in ``sparse_runs``.
        steps: that the fastest machine takes in the wall time.
        batch: samples of the fastest machine in a step.
        rate: the learning rate of all runs.
        seeds: how many.
        stress: a multiple of the rate, with which one more seed is run.
    """

    title: str
    about: str
    task: str
    steps: int
    batch: int
    rate: float
    seeds: int
    stress: float

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        return trained(json.loads(key))

    def wanted(self, found: Found) -> list[str]:
        """The missing runs: high rates, the product's rule, one machine, then the controls."""
        keys = self._stress_keys()
        keys += [key for speeds, _ in ROWS.values() for key in self._keys(WEIGHTED, speeds)]
        keys += [key for length in ALONE for key in self._keys(EXACT, (1,), length)]
        keys += [
            k for rule in RULES for speeds, _ in ROWS.values() for k in self._keys(rule, speeds)
        ]
        return [key for key in dict.fromkeys(keys) if key not in found]

    def _run(self, rule: str, speeds: Speeds, length: float = 1) -> dict[str, Any]:
        limits = [Batching(self.batch)] * len(speeds)
        shares = [rank.samples for rank in (limits if rule == EQUAL else balanced(limits, speeds))]
        slowest = max(
            share / self.batch / speed for share, speed in zip(shares, speeds, strict=True)
        )
        run = {"task": self.task, "rule": ALLREDUCE, "nodes": 1, "batch": sum(shares)}
        if rule != EXACT:
            run |= {"rule": SPARSE, "nodes": len(speeds), "ratio": RATIO, "shares": shares}
            run |= {"weighted": rule == WEIGHTED}
        return {**run, "steps": round(length * self.steps / slowest), "rate": self.rate}

    def _keys(self, rule: str, speeds: Speeds, length: float = 1) -> list[str]:
        run = self._run(rule, speeds, length)
        return [json.dumps({**run, "seed": seed}) for seed in range(self.seeds)]

    def _stress_keys(self) -> list[str]:
        """One machine alone, and then each row."""
        runs = [self._run(EXACT, (1,)), *(self._run(WEIGHTED, one) for one, _ in ROWS.values())]
        higher = {"rate": self.stress * self.rate, "seed": self.seeds}
        return [json.dumps(run | higher) for run in runs]

    def _losses(self, found: Found, rule: str, speeds: Speeds, length: float = 1) -> list[float]:
        """The loss of each seed; empty until all have run."""
        keys = self._keys(rule, speeds, length)
        return [found[key]["loss"] for key in keys] if all(key in found for key in keys) else []

    def _mean(self, found: Found, rule: str, speeds: Speeds, length: float = 1) -> float:
        return statistics.fmean(self._losses(found, rule, speeds, length) or [math.nan])

    def speed_up(self, found: Found, rule: str, speeds: Speeds) -> str:
        """The multiple of the wall time in which the fastest machine reaches a rule's loss."""
        curve = {length: self._mean(found, EXACT, (1,), length) for length in ALONE}
        return crossing(curve, self._mean(found, rule, speeds))

    def findings(self, found: Found) -> list[Finding]:
        """For each row the goal and the gain from the weights; then high rates."""
        findings = []
        for name, (speeds, goal) in ROWS.items():
            ours = self._losses(found, WEIGHTED, speeds)
            lead = difference_of(self._losses(found, EXACT, (1,), goal), ours)
            claim = f"Speeds {name} reach a loss {goal:g} times as fast as the fastest machine."
            more = f" Measured multiple: {self.speed_up(found, WEIGHTED, speeds)}."
            findings.append(finding_of(claim, f"one machine in {goal:g} × − all", lead, more))
            gain = difference_of(self._losses(found, UNWEIGHTED, speeds), ours)
            claim = f"With speeds {name}, weighing the machines by their samples lowers the loss."
            findings.append(finding_of(claim, "not weighted − weighted", gain))
        return [*findings, self._divergence(found)]

    def _divergence(self, found: Found) -> Finding:
        claim = f"At {self.stress:g} times the rate it converges if the fastest machine does."
        if not all(key in found for key in self._stress_keys()):
            return Finding(claim, "not run", "")
        alone, *rows = (found[key]["loss"] for key in self._stress_keys())
        worst = 1.5 * self._mean(found, EXACT, (1,))  # A run that ends above it has not converged.
        verdict = "held" if max(rows) < worst else "refuted" if alone < worst else "not resolved"
        each = " and ".join(f"{loss:.3f}" for loss in rows)
        return Finding(claim, verdict, f"Loss of one machine {alone:.3f}; of the two rows {each}.")

    def table(self, found: Found) -> list[Sequence[str]]:
        """The loss of every seed, and the wall time that the fastest machine needs for it."""
        rows: list[Sequence[str]] = [
            ("speeds", "rule", "steps", "test loss of each seed", "the fastest machine needs")
        ]
        runs = [("1", (1.0,), EXACT, length) for length in ALONE]
        runs += [(name, one, rule, 1) for name, (one, _) in ROWS.items() for rule in RULES]
        for name, speeds, rule, length in runs:
            if losses := self._losses(found, rule, speeds, length):
                each = ", ".join(f"{loss:.3f}" for loss in losses)
                steps = f"{self._run(rule, speeds, length)['steps']}"
                if len(speeds) == 1:
                    rows.append((name, "alone", steps, each, ""))
                else:
                    rows.append((name, rule, steps, each, self.speed_up(found, rule, speeds)))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the fastest machine's loss over its wall time, and the loss of each row."""
        with picture(path) as axes:
            losses = [self._mean(found, EXACT, (1,), length) for length in ALONE]
            axes.plot(ALONE, losses, color=COLOURS[0], marker=MARKERS[0], label="the fastest alone")
            for (name, (speeds, _)), colour in zip(ROWS.items(), COLOURS[1:], strict=False):
                for rule, style in ((WEIGHTED, "-"), (EQUAL, ":")):
                    loss, label = self._mean(found, rule, speeds), f"{name} at time 1, {rule}"
                    axes.axhline(loss, color=colour, linestyle=style, label=label)
            axes.set(title=self.title, xlabel="wall time", ylabel="test loss")
            axes.legend(frameon=False)


SPEEDS_TEXT = SpeedsStudy(
    title="Unequal speeds on text",
    about="The transformer and the settings of [more machines on text](#more-machines-on-text), "
    "with 12 pieces on the fastest machine, for the time in which that takes 600 steps. A step "
    "takes as long as its slowest machine, whose time is proportional to its samples; the link "
    "costs nothing. The three seeds were fixed beforehand. The rule was chosen on these two "
    "tasks, with another seed, from about twenty variants: weights on the local step or on the "
    "message, the powers ½, ¾ and 1 of a machine's share, several gains, and two drifts.",
    task="short text",
    steps=600,
    batch=12,
    rate=8e-3,
    seeds=3,
    stress=4,
)

SPEEDS_IMAGES = SpeedsStudy(
    title="Unequal speeds on images",
    about="The same for [the convolutional network](#more-machines-on-images) and SGD, with 36 "
    "images on the fastest machine, the time of 400 of its steps, and five seeds.",
    task="images",
    steps=400,
    batch=36,
    rate=0.05,
    seeds=5,
    stress=4,
)
