"""Does ``recipe="sparse"`` gain from more machines, if each keeps its batch and learning rate?"""

from __future__ import annotations

import itertools
import json
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.sparse import ALLREDUCE, RATIO, SEEDS, SPARSE

GOALS = {2: 1.1, 4: 1.2, 8: 1.45, 16: 1.7}
"""For each number of nodes, the multiple of all-reduce's steps that should give its loss."""

LONGER = 1.5
"""If the recipe misses its goal, a run that is so many times longer again is tried."""

ALONE = (1, 2, 4, 8, 16)
"""The multiples of steps that one machine alone takes. Each is a run, as the rate falls to 0."""


@dataclass(frozen=True)
class ScalingStudy:
    """The recipe, all-reduce and one machine alone on one task.

    Attributes:
        title: the heading.
        about: a description of the runs.
        task: its name in ``sparse_runs``.
        steps: of all-reduce.
        batch: samples of each node in a step.
        rate: the learning rate of all runs.
        stress: numbers of nodes and multiples of the rate, with which one more seed is run.
    """

    title: str
    about: str
    task: str
    steps: int
    batch: int
    rate: float
    stress: Sequence[tuple[int, float]]

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        return trained(json.loads(key))

    def wanted(self, found: Found) -> list[str]:
        """The missing runs: equal steps, high rates, more steps, then the controls."""
        rows = [(rule, nodes, 1.0) for nodes in GOALS for rule in (SPARSE, ALLREDUCE)]
        keys = [self._key(*row, seed) for seed in SEEDS for row in rows]
        keys += [key for pair in self._stress_keys() for key in pair]
        rows = [(SPARSE, nodes, one) for nodes in GOALS for one in self._lengths(found, nodes)]
        rows += [(ALLREDUCE, 1, length) for length in ALONE]
        keys += [self._key(*row, seed) for row in rows for seed in SEEDS]
        return [key for key in dict.fromkeys(keys) if key not in found]

    def _key(self, rule: str, nodes: int, length: float, seed: int, rate: float = 1) -> str:
        """All-reduce is one node with the batches of all."""
        run = {"task": self.task, "rule": rule, "nodes": 1, "batch": nodes * self.batch}
        if rule != ALLREDUCE:
            run |= {"rule": SPARSE, "nodes": nodes, "ratio": RATIO, "version": 2}
        steps = round(length * self.steps)
        return json.dumps({**run, "steps": steps, "rate": rate * self.rate, "seed": seed})

    def _stress_keys(self) -> list[list[str]]:
        seed, rules = len(SEEDS), (ALLREDUCE, SPARSE)
        return [[self._key(rule, n, 1, seed, rate) for rule in rules] for n, rate in self.stress]

    def _losses(self, found: Found, rule: str, nodes: int, length: float = 1) -> list[float]:
        """The loss of each seed; empty until all have run."""
        keys = [self._key(rule, nodes, length, seed) for seed in SEEDS]
        return [found[key]["loss"] for key in keys] if all(key in found for key in keys) else []

    def _mean(self, found: Found, rule: str, nodes: int, length: float = 1) -> float:
        return statistics.fmean(self._losses(found, rule, nodes, length) or [math.nan])

    def _lengths(self, found: Found, nodes: int) -> list[float]:
        """The multiples of steps that the recipe runs, until it has reached all-reduce's loss."""
        lengths, target = [1.0], self._mean(found, ALLREDUCE, nodes)
        for longer in (GOALS[nodes], LONGER * GOALS[nodes]):
            if self._mean(found, SPARSE, nodes, lengths[-1]) > target:
                lengths.append(longer)
        return lengths

    def steps_needed(self, found: Found, nodes: int) -> str:
        """The multiple of all-reduce's steps with which the recipe reaches its loss."""
        curve = {one: self._mean(found, SPARSE, nodes, one) for one in self._lengths(found, nodes)}
        return crossing(curve, self._mean(found, ALLREDUCE, nodes))

    def speed_up(self, found: Found, rule: str, nodes: int) -> str:
        """The multiple of steps with which one machine alone reaches the loss of a rule."""
        curve = {length: self._mean(found, ALLREDUCE, 1, length) for length in ALONE}
        return crossing(curve, self._mean(found, rule, nodes))

    def findings(self, found: Found) -> list[Finding]:
        """The steps for each number of nodes, the gain of each doubling, and divergence."""
        findings = []
        for nodes, goal in GOALS.items():
            claim = f"On {nodes} nodes {goal:g} times the steps give all-reduce's loss."
            length = min(goal, self._lengths(found, nodes)[-1])
            losses = self._losses(found, SPARSE, nodes, length)
            lead = difference_of(self._losses(found, ALLREDUCE, nodes), losses)
            findings.append(finding_of(claim, f"all-reduce − sparse at {length:g} ×", lead))
        for fewer, nodes in itertools.pairwise(GOALS):
            gain = difference_of(*(self._losses(found, SPARSE, n) for n in (fewer, nodes)))
            claim = f"In equal steps {nodes} nodes reach a lower loss than {fewer}."
            findings.append(finding_of(claim, f"{fewer} nodes − {nodes}", gain))
        return [*findings, self._divergence(found)]

    def _divergence(self, found: Found) -> Finding:
        claim = "With higher rates it converges wherever all-reduce does."
        if not all(key in found for pair in self._stress_keys() for key in pair):
            return Finding(claim, "not run", "")
        losses = [[found[key]["loss"] for key in pair] for pair in self._stress_keys()]
        worst = 1.5 * self._mean(found, ALLREDUCE, 1)  # A run that ends above it has not converged.
        rows = (
            f"{nodes} nodes at {rate:g} × the rate, {exact:.3f} and {ours:.3f}"
            for (nodes, rate), (exact, ours) in zip(self.stress, losses, strict=True)
        )
        verdict = "refuted" if any(exact < worst < ours for exact, ours in losses) else "held"
        return Finding(claim, verdict, f"Losses of all-reduce and sparse: {'; '.join(rows)}.")

    def table(self, found: Found) -> list[Sequence[str]]:
        """The loss of every seed, and the steps that one machine and the recipe need for it."""
        rows: list[Sequence[str]] = [
            ("rule", "nodes", "steps", "loss of each seed", "one machine needs", "sparse needs")
        ]
        runs = [(ALLREDUCE, 1, length) for length in ALONE]
        runs += [(ALLREDUCE, nodes, 1) for nodes in GOALS]
        runs += [(SPARSE, nodes, one) for nodes in GOALS for one in self._lengths(found, nodes)]
        for rule, nodes, length in runs:
            if losses := self._losses(found, rule, nodes, length):
                alone = self.speed_up(found, rule, nodes) if length == 1 and nodes > 1 else ""
                sparse = self.steps_needed(found, nodes) if rule == ALLREDUCE and nodes > 1 else ""
                each = ", ".join(f"{loss:.3f}" for loss in losses)
                steps = round(length * self.steps)
                rows.append((rule, f"{nodes}", f"{steps}", each, alone, sparse))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw each rule's mean loss over the number of nodes."""
        with picture(path) as axes:
            for rule, colour, marker in zip((SPARSE, ALLREDUCE), COLOURS, MARKERS, strict=False):
                points = [(n, self._mean(found, rule, n)) for n in GOALS]
                points = [(1, self._mean(found, ALLREDUCE, 1)), *points]
                nodes, losses = zip(*(p for p in points if not math.isnan(p[1])), strict=True)
                axes.plot(nodes, losses, color=colour, marker=marker, label=rule)
            axes.set_xscale("log", base=2)
            axes.set_xticks([1, *GOALS], [f"{nodes}" for nodes in (1, *GOALS)])
            axes.set(title=self.title, xlabel="machines, each with the same batch")
            axes.set_ylabel(f"test loss after {self.steps} steps")
            axes.legend(frameon=False)


def crossing(curve: dict[float, float], target: float) -> str:
    """The multiple of steps at which a curve of losses falls to a target, as text."""
    known = [(length, loss) for length, loss in curve.items() if not math.isnan(loss - target)]
    if not known:
        return "not run"
    if known[0][1] <= target:
        return f"at most {known[0][0]:g}"
    for (short, above), (long, below) in itertools.pairwise(known):
        if below <= target:
            return f"{short * (long / short) ** ((above - target) / (above - below)):.2f}"
    return f"more than {known[-1][0]:g}"


def difference_of(first: Sequence[float], second: Sequence[float]) -> Interval | None:
    """The interval of the differences of paired seeds; None without any."""
    pairs = [a - b for a, b in zip(first, second, strict=False)]
    return Interval.of(pairs) if pairs else None


def finding_of(claim: str, what: str, difference: Interval | None, more: str = "") -> Finding:
    """The verdict on a claim that a difference of losses is above 0."""
    if difference is None:
        return Finding(claim, "not run", "")
    reason = f"Loss of {what}: {difference.text(3)}; {difference.count} seeds.{more}"
    return Finding(claim, difference.verdict(), reason)


SCALING_TEXT = ScalingStudy(
    title="More machines on text",
    about="The transformer with 120,000 weights takes 400 steps of AdamW (β = 0.9, 0.99) with 8 "
    "pieces of 32 characters on each node, clipping, and a rate that rises for a tenth of the "
    "steps and falls in a straight line. All runs have the rate that was best for one machine "
    "alone, of a doubling series; with many nodes all-reduce would gain from a higher one. "
    '`recipe="sparse"` has its defaults, and sends 250 times fewer bytes than all-reduce. '
    "Multiples of steps are interpolated between whole runs. The two seeds were fixed beforehand. "
    "The defaults and the rates were chosen on these three tasks, with other seeds.",
    task="short text",
    steps=400,
    batch=8,
    rate=8e-3,
    stress=((2, 8), (4, 8)),
)

SCALING_IMAGES = ScalingStudy(
    title="More machines on images",
    about="The same for a convolutional network with 20,000 weights on Fashion-MNIST: 400 steps of "
    "SGD with momentum 0.9 and 32 images on each node, without clipping or warm-up.",
    task="images",
    steps=400,
    batch=32,
    rate=0.05,
    stress=((2, 2), (2, 4), (4, 4), (16, 4)),
)

SCALING_PRETRAINED = ScalingStudy(
    title="More machines in fine-tuning",
    about="The same for [the pretrained BERT](#the-recipe-on-a-pretrained-model) on the docstrings "
    "of Python's library: 200 steps of AdamW with 8 pieces on each node.",
    task="docstrings",
    steps=200,
    batch=8,
    rate=5e-4,
    stress=((2, 4), (4, 4)),
)
