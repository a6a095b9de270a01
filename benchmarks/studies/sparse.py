"""Does another rule learn more than ``recipe="sparse"`` with its bytes and steps?"""

from __future__ import annotations

import itertools
import json
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture

SEEDS, TUNING = (0, 1), 100
RATIO, RATIOS, PLOTTED = 250, (50, 250, 1000), 4
"""Times fewer bytes than all-reduce: of the claims, and of the plot; and the nodes of the plot."""

NODES = (2, 4, 16)

ALLREDUCE, ALONE, SPARSE = "all-reduce", "one node alone", "sparse"
RIVALS: Mapping[str, Mapping[str, tuple[Sequence[Any], Any]]] = {
    "SparseLoCo": {
        "senders": ((False, True), False),
        "period": ((2, 5, 10, 20, 40, 100), 10),
        "outer_rate": ((0.25, 0.4, 0.6, 1, 1.6, 2.5, 4, 6), 1),
    },
    "gossip_diloco": {
        "topology": (("complete", "hypercube"), "hypercube"),
        "outer_momentum": ((0, 0.3, 0.5, 0.7, 0.85), 0.5),
        "outer_rate": ((0.4, 0.6, 0.8, 1, 1.3), 0.8),
    },
    "PowerSGD": {"rank": ((1, 2, 4), 1)},
}
"""The options that are tuned beside the learning rate: their values, and the first guess."""


@dataclass(frozen=True)
class SparseStudy:
    """The recipe, its rivals and two controls on one task.

    Attributes:
        title: the heading.
        about: a description of the runs.
        task: its name in ``sparse_runs``.
        steps: of all-reduce.
        batch: samples of all nodes together in a step.
        rate: the first guess of the learning rate.
    """

    title: str
    about: str
    task: str
    steps: int
    batch: int
    rate: float

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        return trained(json.loads(key))

    def wanted(self, found: Found) -> list[str]:
        """The missing runs: the recipe and all-reduce; the plot; the other rivals."""
        rows = [(ALLREDUCE, 1, RATIO)]
        rows += [(rule, nodes, RATIO) for rule in (SPARSE, ALONE, *RIVALS) for nodes in NODES]
        rows += [(rule, PLOTTED, ratio) for rule in (SPARSE, *RIVALS) for ratio in RATIOS]
        keys = [self._next(found, *row, seed) for row in rows for seed in SEEDS]
        return [key for key in dict.fromkeys(keys) if key not in found]

    def _key(self, rule: str, nodes: int, ratio: int, seed: int, **own: Any) -> str:
        """All-reduce is one node with the whole batch, and the control one node with its share."""
        run = {"task": self.task, "rule": rule, "nodes": nodes, "batch": self.batch, "ratio": ratio}
        if rule in (ALLREDUCE, ALONE):
            run |= {"nodes": 1, "batch": self.batch // nodes if rule == ALONE else self.batch}
            del run["ratio"]
        return json.dumps({**run, "steps": self.steps, **own, "seed": seed})

    def _tuned(self, found: Found, rule: str, nodes: int) -> dict[str, Any] | str:
        """The options that no change of one to its next value improves, or the run to make next."""
        if rule == SPARSE:
            return self._tuned(found, ALLREDUCE, 1)
        nodes = PLOTTED if rule in RIVALS else nodes
        first = {"rate": self.rate} if rule == ALLREDUCE else self._tuned(found, ALLREDUCE, 1)
        if isinstance(first, str):
            return first
        rates = [first["rate"] * 2.0**power for power in range(-6, 7)]
        ladders = {**RIVALS.get(rule, {}), "rate": (rates, first["rate"])}
        best = {name: guess for name, (_, guess) in ladders.items()}
        while True:
            losses = []
            for options in (best, *_neighbours(best, ladders)):
                if (key := self._key(rule, nodes, RATIO, TUNING, **options)) not in found:
                    return key
                losses.append(found[key]["loss"])
                if losses[-1] < losses[0]:
                    best = options
                    break
            else:
                return best

    def _next(self, found: Found, rule: str, nodes: int, ratio: int, seed: int) -> str:
        """The key of a run that counts; or, until its options are known, of one that tunes them."""
        options = self._tuned(found, rule, nodes)
        if isinstance(options, str):
            return options
        return self._key(rule, nodes, ratio, seed, **options)

    def _values(
        self, found: Found, rule: str, nodes: int, ratio: int = RATIO, of: str = "loss"
    ) -> dict[int, float]:
        """One result of each seed that has run."""
        keys = {seed: self._next(found, rule, nodes, ratio, seed) for seed in SEEDS}
        return {seed: found[key][of] for seed, key in keys.items() if key in found}

    def _excess(self, found: Found, nodes: int, rule: str) -> Interval | None:
        """How much the recipe's loss is above that of a rule, seed by seed."""
        own, other = self._values(found, SPARSE, nodes), self._values(found, rule, nodes)
        pairs = [own[seed] - other[seed] for seed in own if seed in other]
        return Interval.of(pairs) if pairs else None

    def findings(self, found: Found) -> list[Finding]:
        """For each number of nodes, the loss against that of the best rival."""
        findings = []
        for nodes in NODES:
            rivals = {rule: one for rule in RIVALS if (one := self._excess(found, nodes, rule))}
            best = max(rivals, key=lambda rule: rivals[rule].mean, default="")
            claim = f"On {nodes} nodes it has the lowest loss at equal bytes and steps."
            findings.append(_finding(claim, best, rivals[best] if len(rivals) == 3 else None))
        return findings

    def table(self, found: Found) -> list[Sequence[str]]:
        """The loss of every seed, the bytes and the tuned options."""
        rows: list[Sequence[str]] = [
            ("rule", "nodes", "times fewer bytes", "test loss of each seed", "options")
        ]
        runs = [(ALLREDUCE, 1), *itertools.product((SPARSE, *RIVALS, ALONE), NODES)]
        for (rule, nodes), ratio in itertools.product(runs, RATIOS):
            losses = self._values(found, rule, nodes, ratio)
            if losses and (ratio == RATIO or rule not in (ALLREDUCE, ALONE)):
                sent, *_ = self._values(found, rule, nodes, ratio, "ratio").values()
                sizes = nodes if nodes > 1 else "any", sent or "–"
                each = ", ".join(f"{loss:.3f}" for loss in losses.values())
                rows.append((rule, *map(str, sizes), each, f"{self._tuned(found, rule, nodes)}"))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw each rule's mean loss over its bytes, between the two controls."""
        with picture(path) as axes:
            for rule, colour, marker in zip((SPARSE, *RIVALS), COLOURS, MARKERS, strict=False):
                points = [
                    [statistics.fmean(one.values()) for one in (sent, losses)]
                    for ratio in RATIOS
                    if (losses := self._values(found, rule, PLOTTED, ratio))
                    and (sent := self._values(found, rule, PLOTTED, ratio, "ratio"))
                ]
                if points:
                    axes.plot(*zip(*points, strict=True), color=colour, marker=marker, label=rule)
            for rule, style in ((ALLREDUCE, "-"), (ALONE, "--")):
                if losses := self._values(found, rule, PLOTTED):
                    mean = statistics.fmean(losses.values())
                    axes.axhline(mean, color="black", linestyle=style, label=rule)
            axes.set(xscale="log", xlim=(20, 1500), title=self.title)
            axes.set_xlabel("times fewer bytes than all-reduce in float32")
            axes.set_ylabel(f"test loss after {self.steps} steps on {PLOTTED} nodes")
            axes.legend(frameon=False)


def _neighbours(
    options: Mapping[str, Any], ladders: Mapping[str, tuple[Sequence[Any], Any]]
) -> Iterator[dict[str, Any]]:
    for name, (values, _) in ladders.items():
        place = values.index(options[name])
        for other in (place + 1, place - 1):
            if 0 <= other < len(values):
                yield {**options, name: values[other]}


def _finding(claim: str, rule: str, excess: Interval | None) -> Finding:
    if excess is None:
        return Finding(claim, "not run", "")
    if abs(excess.mean) > 10:
        return Finding(claim, "refuted" if excess.mean > 0 else "held", "A run diverged.")
    value = f"{excess.text(3)}; {excess.count} seeds"
    if excess.count == 1:
        value = f"{excess.mean:+.3f}; one seed"
    return Finding(claim, (-excess).verdict(), f"Loss of sparse − {rule}: {value}.")


SPARSE_TEXT = SparseStudy(
    title="Sparse updates on text",
    about="The transformer with 120,000 weights takes 600 steps of AdamW (β = 0.9, 0.99) with 16 "
    "pieces over all nodes, clipping, and a rate that rises for a tenth of the steps and falls in "
    'a straight line. `recipe="sparse"` sends 250 times fewer bytes than all-reduce, and has its '
    "defaults and all-reduce's best rate. SparseLoCo, `gossip_diloco` in 4 bits and PowerSGD get "
    "as many; their rates and options are tuned on 4 nodes with one other seed, and kept for 2 and "
    "16 nodes and the other ratios of the plot. PowerSGD accumulates gradients to get there, since "
    "matrices so small compress little. The counted bytes of `gossip_diloco` exceed its share by "
    "about one float32 model in a run, and those of the recipe by 16 for each peer and step. Two "
    "seeds were fixed beforehand.",
    task="text",
    steps=600,
    batch=16,
    rate=16e-3,
)

SPARSE_IMAGES = SparseStudy(
    title="Sparse updates on images",
    about="The same for a convolutional network with 20,000 weights on Fashion-MNIST: 600 steps of "
    "SGD with momentum 0.9 and 64 images over all nodes, without clipping or warm-up.",
    task="images",
    steps=600,
    batch=64,
    rate=0.1,
)

SPARSE_PRETRAINED = SparseStudy(
    title="Sparse updates in fine-tuning",
    about="The same for [the pretrained BERT](#the-recipe-on-a-pretrained-model): 200 steps of "
    "AdamW with 16 pieces over all nodes.",
    task="pretrained",
    steps=200,
    batch=16,
    rate=1e-3,
)
