"""Studies that compare methods in simulated training, each method with its best learning rate.

Every method runs under every condition, such as 4, 16 or 64 nodes. First the learning rate is
tuned, with seeds that are used for nothing else: starting from a first guess, it is doubled or
halved until both neighbours of the best rate are worse. Then the method runs with the seeds that
count. With the same seed, all methods have the same data, order and first weights. So methods are
compared seed by seed.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.studies.results import simulated

Cell = tuple[str, str]
"""A method and a condition."""


@dataclass(frozen=True)
class Claim:
    """The claim that the score of one cell exceeds that of another by more than ``limit``.

    Attributes:
        text: the claim in one sentence, with its paper.
        better: the cell that is claimed to be better.
        than: the other cell.
        limit: in units of the score. With −0.3 the first cell may be up to 0.3 worse.
    """

    text: str
    better: Cell
    than: Cell
    limit: float = 0.0


@dataclass(frozen=True)
class Grid:
    """One study; see the top of this module.

    Attributes:
        title: the heading, in a few words.
        about: a description of the runs.
        common: arguments of ``simulate`` for all runs.
        conditions: for the label of each condition, its arguments.
        methods: for the label of each method, its arguments.
        claims: the claims that are tested.
        axis: the label of the axis that shows the conditions; empty if there is only one.
        measured: the name of the score, for the header of the table.
        unit: the unit of differences between scores.
        sign: −1 if the score is minus a loss, since a high score must be good; then the page shows
            the loss.
        one_rate: whether all methods have the learning rate that is best for the baseline.
        rate: the first guess of the learning rate.
        seeds: the number of seeds that count.
        tuning: the seeds with which the learning rate is tuned.
    """

    title: str
    about: str
    common: str
    conditions: Mapping[str, str]
    methods: Mapping[str, str]
    claims: Sequence[Claim]
    axis: str = ""
    measured: str = "merged accuracy, %"
    unit: str = "points"
    sign: int = 1
    one_rate: bool = False
    rate: float = 0.1
    seeds: int = 10
    tuning: Sequence[int] = (100, 101, 102)

    @property
    def baseline(self) -> str:
        """The first method. Pictures show how much the others differ from it."""
        return next(iter(self.methods))

    def run(self, key: str) -> Any:
        """Make one run in the simulator; returns its curves."""
        return simulated(key)

    def score(self, curves: Mapping[str, Any]) -> float:
        """The score of a run: the accuracy of the merged model in %, or 0 if training diverged."""
        if curves["loss"][-1] is None:
            return 0.0
        return 100 * float(curves["merged_accuracy"][-1])

    def wanted(self, found: Found) -> list[str]:
        """The missing runs of each cell: first those that tune its rate, then those that count."""
        keys = []
        for cell in self.cells:
            rate, tuned = self.rate_of(cell, found)
            seeds = range(self.seeds) if tuned else self.tuning
            if tuned or not self.one_rate or cell[0] == self.baseline:
                keys += [self._key(cell, rate, seed) for seed in seeds]
        return [key for key in dict.fromkeys(keys) if key not in found]

    @property
    def cells(self) -> list[Cell]:
        """Every method with every condition; first the cells of the claims, in their order."""
        claimed = [cell for claim in self.claims for cell in (claim.better, claim.than)]
        others = [(method, condition) for condition in self.conditions for method in self.methods]
        return list(dict.fromkeys((*claimed, *others)))

    def rate_of(self, cell: Cell, found: Found) -> tuple[float, bool]:
        """The learning rate to run next, and whether it is the best one."""
        if self.one_rate:
            cell = self.baseline, cell[1]
        scores: dict[int, float] = {}
        while True:
            power = next_power(scores)
            if power is None:
                return self.rate * 2.0 ** max(scores, key=lambda p: scores[p]), True
            rate = self.rate * 2.0**power
            keys = [self._key(cell, rate, seed) for seed in self.tuning]
            if any(key not in found for key in keys):
                return rate, False
            scores[power] = statistics.fmean(self.score(found[key]) for key in keys)

    def scores(self, cell: Cell, found: Found) -> dict[int, float]:
        """The score of each seed that has run."""
        keys = enumerate(self.keys(cell, found))
        return {seed: self.score(found[key]) for seed, key in keys if key in found}

    def keys(self, cell: Cell, found: Found) -> list[str]:
        """The keys of the runs that count; empty if the best rate is not known yet."""
        rate, tuned = self.rate_of(cell, found)
        return [self._key(cell, rate, seed) for seed in range(self.seeds)] if tuned else []

    def difference(self, better: Cell, than: Cell, found: Found) -> Interval | None:
        """The difference of two cells, over their common seeds; None if there are less than two."""
        one, other = self.scores(better, found), self.scores(than, found)
        pairs = [one[seed] - other[seed] for seed in one if seed in other]
        return Interval.of(pairs) if len(pairs) > 1 else None

    def findings(self, found: Found) -> list[Finding]:
        """The verdict on each claim."""
        return [self._finding(claim, found) for claim in self.claims]

    def _finding(self, claim: Claim, found: Found) -> Finding:
        difference = self.difference(claim.better, claim.than, found)
        if difference is None:
            return Finding(claim.text, "not run", "")
        limit = f" (limit {self.sign * claim.limit:+g})" if claim.limit else ""
        shown = Interval(self.sign * difference.mean, difference.half, difference.count)
        (one, here), (other, there) = claim.better, claim.than
        where = f"{one} − {other}, {here}" if here == there else f"{one}, {here} − {other}, {there}"
        return Finding(
            claim.text,
            difference.verdict(claim.limit),
            f"{where}: {shown.text()} {self.unit}{limit}; {shown.count} seeds.",
        )

    def table(self, found: Found) -> list[Sequence[str]]:
        """The score of each cell with its interval, and the learning rate."""
        rows: list[Sequence[str]] = [[f"{self.measured} (learning rate)", *self.conditions]]
        for method in self.methods:
            rows.append([method, *(self._text((method, c), found) for c in self.conditions)])
        return rows

    def _text(self, cell: Cell, found: Found) -> str:
        scores = self.scores(cell, found)
        if not scores:
            return "not run"
        mean, rate = Interval.of(list(scores.values())), self.rate_of(cell, found)[0]
        if mean.count == 1:
            return f"{self.sign * mean.mean:.2f}, one seed ({rate:g})"
        return f"{self.sign * mean.mean:.2f} ±{mean.half:.2f} ({rate:g})"

    def plot(self, found: Found, path: Path) -> None:
        """Draw how much each method differs from the baseline, with the 95 % interval."""
        others = [method for method in self.methods if method != self.baseline]
        with picture(path) as axes:
            if len(self.conditions) > 1:
                self._lines(axes, others, found)
            else:
                self._list(axes, others, found)
            axes.set_title(self.title)

    def above_baseline(self, method: str, condition: str, found: Found) -> Interval | None:
        """How much the score of a method is above that of the baseline."""
        return self.difference((method, condition), (self.baseline, condition), found)

    def _lines(self, axes: Any, methods: Sequence[str], found: Found) -> None:
        """Draw one line for each method, over the conditions."""
        for number, method in enumerate(methods):
            points = [
                (place + 0.06 * (number - len(methods) / 2), interval)
                for place, condition in enumerate(self.conditions)
                if (interval := self.above_baseline(method, condition, found))
            ]
            if not points:
                continue
            axes.errorbar(
                [place for place, _ in points],
                [interval.mean for _, interval in points],
                [interval.half for _, interval in points],
                color=COLOURS[number],
                marker=MARKERS[number],
                capsize=3,
                label=method,
            )
        axes.axhline(0, color="black", linewidth=1)
        axes.set_xticks(range(len(self.conditions)), [c.split()[0] for c in self.conditions])
        axes.set_xlabel(self.axis)
        axes.set_ylabel(f"points of accuracy above {self.baseline}")
        axes.legend(frameon=False)

    def _list(self, axes: Any, methods: Sequence[str], found: Found) -> None:
        """Draw one row for each method."""
        (condition,) = self.conditions
        for place, method in enumerate(reversed(methods)):
            if interval := self.above_baseline(method, condition, found):
                axes.errorbar(
                    interval.mean, place, xerr=interval.half, fmt="o", color=COLOURS[0], capsize=4
                )
        axes.axvline(0, color="black", linewidth=1)
        axes.axvline(-0.3, color=COLOURS[1], linestyle="--", label="0.3 points behind")
        axes.set_yticks(range(len(methods)), methods[::-1])
        axes.set_xlabel(f"points of accuracy above {self.baseline}, {condition}")
        axes.legend(frameon=False)

    def _key(self, cell: Cell, rate: float, seed: int) -> str:
        method, condition = cell
        parts = self.common, self.conditions[condition], self.methods[method]
        return " ".join((*parts, f"--rate {rate:g} --seed {seed}"))


def next_power(scores: Mapping[int, float]) -> int | None:
    """The next power p to try for the rate, rate · 2^p; None if the best one is found.

    Args:
        scores: the score of each power that was tried.
    """
    if not scores:
        return 0
    best = max(scores, key=lambda power: scores[power])
    return next((power for power in (best + 1, best - 1) if power not in scores), None)
