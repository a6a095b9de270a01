"""Does ``recipe="sparse"`` learn as one machine does, with that machine's batch and rate?"""

from __future__ import annotations

import itertools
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
from benchmarks.studies.sparse import ALLREDUCE, RATIO, SEEDS, SPARSE
from benchmarks.studies.sparse_scaling import (
    SCALING_IMAGES,
    SCALING_PRETRAINED,
    SCALING_TEXT,
    ScalingStudy,
    difference_of,
    finding_of,
)

GOALS = {2: 1.1, 4: 1.25}
"""For each number of nodes, the multiple of one machine's steps that should give its loss."""

FACTORS, TOO_HIGH = (1, 0.5, 0.25), 2
"""The multiples of one machine's best rate for which the goals hold; and one that is too high."""

OLD, NEW = 2, 3
"""Versions of the rule."""


@dataclass(frozen=True)
class Run:
    """The runs of all seeds with one setting.

    Attributes:
        nodes: among which the batch is divided.
        version: of the rule; it means nothing for one node.
        factor: the multiple of the best rate.
        length: the multiple of the steps.
        keeps_batch: whether each node has the batch and the rate of the study of more machines.
    """

    nodes: int = 1
    version: int = NEW
    factor: float = 1
    length: float = 1
    keeps_batch: bool = False


@dataclass(frozen=True)
class RateStudy:
    """Two versions of the rule against one machine, at several learning rates, on one task.

    Attributes:
        title: the heading.
        about: a description of the runs.
        keeping: the study of machines that keep their batches, on the same task.
        steps, batch: of one machine.
        rate: its best learning rate.
        versions: of the rule that are run.
        cautious: multiples of the steps for which two nodes run first, at the lowest rate.
    """

    title: str
    about: str
    keeping: ScalingStudy
    steps: int
    batch: int
    rate: float
    versions: Sequence[int] = (OLD, NEW)
    cautious: Sequence[float] = ()

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        return trained(json.loads(key))

    def wanted(self, found: Found) -> list[str]:
        """The missing runs: those of the goals and the best rate for all seeds, then the others."""
        groups = self._first_runs(), self._later_runs()
        keys = (self._key(run, seed) for runs in groups for seed in SEEDS for run in runs)
        return [key for key in dict.fromkeys(keys) if key not in found]

    def _first_runs(self) -> list[Run]:
        pairs = [(1, NEW), *((2, version) for version in self.versions)]
        runs = [Run(*pair, FACTORS[-1], length) for length in self.cautious for pair in pairs]
        runs += [Run(factor=factor) for factor in (TOO_HIGH, *FACTORS)]
        runs += [Run(nodes, version) for nodes in GOALS for version in self.versions]
        return runs + [Run(n, NEW, factor, goal) for factor in FACTORS for n, goal in GOALS.items()]

    def _later_runs(self) -> list[Run]:
        pairs = list(itertools.product(GOALS, self.versions))
        runs = [Run(*pair, TOO_HIGH) for pair in pairs]
        runs += [Run(*pair, keeps_batch=True) for pair in pairs if OLD in self.versions]
        return runs + [Run(*pair, factor) for factor in FACTORS[1:] for pair in pairs]

    def _key(self, run: Run, seed: int) -> str:
        batch, steps, rate = self.batch, round(run.length * self.steps), run.factor * self.rate
        if run.keeps_batch:
            batch = run.nodes * self.keeping.batch
            steps, rate = self.keeping.steps, self.keeping.rate
        key = {"task": self.keeping.task, "rule": ALLREDUCE, "nodes": run.nodes, "batch": batch}
        if run.nodes > 1:
            key |= {"rule": SPARSE, "ratio": RATIO, "version": run.version}
        return json.dumps({**key, "steps": steps, "rate": rate, "seed": seed})

    def _losses(self, found: Found, run: Run) -> list[float]:
        """The loss of each seed, as far as the seeds have run."""
        keys = itertools.takewhile(found.__contains__, (self._key(run, seed) for seed in SEEDS))
        return [found[key]["loss"] for key in keys]

    def findings(self, found: Found) -> list[Finding]:
        """The goals, the gain at the best rate, and machines that keep their batches."""

        def lower(claim: str, what: str, run: Run, than: Run) -> Finding:
            gain = difference_of(self._losses(found, than), self._losses(found, run))
            return finding_of(claim, what, gain)

        findings = []
        for (nodes, goal), factor in itertools.product(GOALS.items(), FACTORS):
            claim = (
                f"At {factor:g} × its best rate, {nodes} nodes reach one machine's loss in "
                f"{goal:g} times its steps."
            )
            run, alone = Run(nodes, NEW, factor, goal), Run(factor=factor)
            findings.append(lower(claim, f"one machine − version {NEW}", run, alone))
        versions = f"version {OLD} − {NEW}"
        for nodes in GOALS if OLD in self.versions else ():
            claim = f"At the best rate version {NEW} is better on {nodes} nodes."
            findings.append(lower(claim, versions, Run(nodes, NEW), Run(nodes, OLD)))
            claim = f"On {nodes} nodes that keep their batches version {NEW} is no worse."
            new, old = (Run(nodes, version, keeps_batch=True) for version in (NEW, OLD))
            findings.append(lower(claim, versions, new, old))
        return findings

    def table(self, found: Found) -> list[Sequence[str]]:
        """The loss of every seed."""
        rows: list[Sequence[str]] = [
            ("rule", "nodes", "batch of all", "rate", "steps", "test loss of each seed")
        ]
        runs = dict.fromkeys(self._first_runs() + self._later_runs())
        for run in sorted(runs, key=lambda r: (r.keeps_batch, -r.factor, r.nodes)):
            if losses := self._losses(found, run):
                key = json.loads(self._key(run, 0))
                rule = f"version {run.version}" if run.nodes > 1 else "one machine"
                setting = (f"{key[name]:g}" for name in ("nodes", "batch", "rate", "steps"))
                rows.append((rule, *setting, ", ".join(f"{loss:.3f}" for loss in losses)))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the mean loss over the learning rate, for one machine and for each version."""
        factors = (TOO_HIGH, *FACTORS)
        with picture(path) as axes:
            for nodes, colour, marker in zip((1, *GOALS), COLOURS, MARKERS, strict=False):
                for version, style in ((NEW, "-"), (OLD, ":"))[: min(len(self.versions), nodes)]:
                    each = (self._losses(found, Run(nodes, version, one)) for one in factors)
                    losses = [statistics.fmean(seeds or [math.nan]) for seeds in each]
                    label = f"{nodes} nodes, version {version}" if nodes > 1 else "one machine"
                    axes.plot(factors, losses, style, color=colour, marker=marker, label=label)
            axes.set_xscale("log", base=2)
            axes.set(title=self.title, xlabel="multiple of one machine's best rate")
            axes.set_ylabel(f"test loss after {self.steps} steps")
            axes.legend(frameon=False)


RATES_TEXT = RateStudy(
    title="One machine's rate on text",
    about="The transformer of [more machines on text](#more-machines-on-text) takes 600 steps with "
    "48 pieces, on one machine or divided among the nodes, at a ratio of 250. One machine's best "
    "rate is taken as 0.02; the table of the study also has twice that. Nodes that keep their "
    "batches have the settings of that other study. The two seeds were fixed beforehand. Version 3 "
    "was chosen with another seed, from about twenty sets of constants, on similar transformers.",
    keeping=SCALING_TEXT,
    steps=600,
    batch=48,
    rate=0.02,
)

RATES_IMAGES = RateStudy(
    title="One machine's rate on images",
    about="The same for [the convolutional network](#more-machines-on-images) and SGD: 400 steps "
    "with 64 images, and a best rate of 0.1. With SGD versions 2 and 3 are the same rule.",
    keeping=SCALING_IMAGES,
    steps=400,
    batch=64,
    rate=0.1,
    versions=(NEW,),
)

RATES_PRETRAINED = RateStudy(
    title="One machine's rate in fine-tuning",
    about="The same for [the pretrained BERT](#more-machines-in-fine-tuning): 200 steps with 32 "
    "pieces, and a best rate that is taken as 0.001. Since fine-tuning is often short and "
    "cautious, its table also has runs of 40 steps. No constant was chosen on this task.",
    keeping=SCALING_PRETRAINED,
    steps=200,
    batch=32,
    rate=1e-3,
    cautious=(0.2, 1),
)
