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
    difference_of,
    finding_of,
)

GOALS = {2: 1.1, 4: 1.25}
"""For each number of nodes, the multiple of one machine's steps that should give its loss."""

FACTORS, TOO_HIGH = (1, 0.5, 0.25), 2
"""The multiples of one machine's best rate for which the goals hold; and one that is too high."""

OLD, NEW = 2, 3
"""Versions of the rule."""

MILDEST = 50
"""The ratio that ``"auto"`` takes if the link has room; it runs at the best and the lowest rate."""

RATES = {NEW: (TOO_HIGH, *FACTORS), OLD: (FACTORS[0], FACTORS[-1])}
"""The multiples of the best rate at which each version runs."""


@dataclass(frozen=True)
class Run:
    """The runs of all seeds with one setting.

    Attributes:
        nodes: among which the batch is divided.
        version: of the rule; it means nothing for one node.
        factor: the multiple of the best rate.
        length: the multiple of the steps.
        ratio: of compression.
    """

    nodes: int = 1
    version: int = NEW
    factor: float = 1
    length: float = 1
    ratio: float = RATIO


@dataclass(frozen=True)
class RateStudy:
    """Two versions of the rule against one machine, at several learning rates, on one task.

    Attributes:
        title: the heading.
        about: a description of the runs.
        task: of ``sparse_runs.py``.
        steps, batch: of one machine.
        rate: its best learning rate.
        versions: of the rule that are run.
        cautious: multiples of the steps for which two nodes also run, at the lowest rate.
    """

    title: str
    about: str
    task: str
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
        """The missing runs."""
        keys = (self._key(run, seed) for seed in SEEDS for run in self._runs())
        return [key for key in keys if key not in found]

    def _runs(self) -> list[Run]:
        """One machine and each version at its rates; several nodes have the steps of their goal."""
        runs = [Run(factor=factor) for factor in RATES[NEW]]
        for version, (nodes, goal) in itertools.product(self.versions, GOALS.items()):
            runs += [Run(nodes, version, factor, goal) for factor in RATES[version]]
        for length in self.cautious:
            runs.append(Run(1, NEW, FACTORS[-1], length))
            runs += [Run(2, version, FACTORS[-1], length) for version in self.versions]
        for (nodes, goal), factor in itertools.product(GOALS.items(), (FACTORS[0], FACTORS[-1])):
            runs.append(Run(nodes, NEW, factor, goal, MILDEST))
        return runs

    def _key(self, run: Run, seed: int) -> str:
        key = {"task": self.task, "rule": ALLREDUCE, "nodes": run.nodes, "batch": self.batch}
        if run.nodes > 1:
            key |= {"rule": SPARSE, "ratio": run.ratio, "version": run.version}
        steps = round(run.length * self.steps)
        return json.dumps({**key, "steps": steps, "rate": run.factor * self.rate, "seed": seed})

    def _losses(self, found: Found, run: Run) -> list[float]:
        """The loss of each seed, as far as the seeds have run."""
        keys = itertools.takewhile(found.__contains__, (self._key(run, seed) for seed in SEEDS))
        return [found[key]["loss"] for key in keys]

    def findings(self, found: Found) -> list[Finding]:
        """The goals, and which version is better at the best rate."""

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
        for nodes, goal in GOALS.items() if OLD in self.versions else ():
            claim = f"At the best rate version {NEW} is better on {nodes} nodes."
            new, old = (Run(nodes, version, 1, goal) for version in (NEW, OLD))
            findings.append(lower(claim, versions, new, old))
        return findings

    def table(self, found: Found) -> list[Sequence[str]]:
        """The loss of every seed."""
        rows: list[Sequence[str]] = [("rule", "nodes", "rate", "steps", "test loss of each seed")]
        for run in sorted(self._runs(), key=lambda run: (-run.factor, run.nodes)):
            if losses := self._losses(found, run):
                key = json.loads(self._key(run, 0))
                rule = f"version {run.version}, ratio {run.ratio}"
                setting = (f"{key[name]:g}" for name in ("nodes", "rate", "steps"))
                texts = ", ".join(f"{loss:.3f}" for loss in losses)
                rows.append((rule if run.nodes > 1 else "one machine", *setting, texts))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the mean loss over the learning rate, for one machine and for each version."""
        with picture(path) as axes:
            for nodes, colour, marker in zip((1, *GOALS), COLOURS, MARKERS, strict=False):
                for version, style in ((NEW, "-"), (OLD, ":"))[: min(len(self.versions), nodes)]:
                    factors = RATES[version]
                    runs = [Run(nodes, version, one, GOALS.get(nodes, 1)) for one in factors]
                    each = (self._losses(found, run) for run in runs)
                    losses = [statistics.fmean(seeds or [math.nan]) for seeds in each]
                    label = f"{nodes} nodes, version {version}" if nodes > 1 else "one machine"
                    axes.plot(factors, losses, style, color=colour, marker=marker, label=label)
            axes.set_xscale("log", base=2)
            axes.set(title=self.title, xlabel="multiple of one machine's best rate")
            axes.set_ylabel("test loss, with the steps of the goals")
            axes.legend(frameon=False)


RATES_TEXT = RateStudy(
    title="One machine's rate on text",
    about="The transformer of [more machines on text](#more-machines-on-text) takes 600 steps with "
    "48 pieces, on one machine or divided among the nodes, at a ratio of 250. One machine's best "
    "rate is taken as 0.02; the table of the study also has twice that. Two nodes take 1.1 "
    "times the steps, and four 1.25 times. The two seeds were fixed beforehand. Version 3 was "
    "chosen with another seed, from about twenty sets of constants, on similar transformers.",
    task=SCALING_TEXT.task,
    steps=600,
    batch=48,
    rate=0.02,
)

RATES_IMAGES = RateStudy(
    title="One machine's rate on images",
    about="The same for [the convolutional network](#more-machines-on-images) and SGD: 400 steps "
    "with 64 images, and a best rate of 0.1. With SGD versions 2 and 3 are the same rule.",
    task=SCALING_IMAGES.task,
    steps=400,
    batch=64,
    rate=0.1,
    versions=(NEW,),
)

RATES_PRETRAINED = RateStudy(
    title="One machine's rate in fine-tuning",
    about="The same for [the pretrained BERT](#more-machines-in-fine-tuning): 200 steps with 32 "
    "pieces, and a best rate that is taken as 0.001. Since fine-tuning is often short and "
    "cautious, its table also has runs of 40 steps. No constant was chosen on this task. The "
    "runs at a ratio of 50, in all three tasks, are chosen by this task's result on four nodes.",
    task=SCALING_PRETRAINED.task,
    steps=200,
    batch=32,
    rate=1e-3,
    cautious=(0.2,),
)
