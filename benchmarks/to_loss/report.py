"""The table of all situations."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.to_loss.learning import SEEDS, Needed, Rule, Runs
from benchmarks.to_loss.situations import ENTRANTS, REFERENCE, SITUATIONS, Situation
from benchmarks.to_loss.timing import PARALLEL
from gossip_hvd.quantities import counted
from tools.tables import markdown

Timed = Mapping[str, Any]
"""What ``Timer.measure`` returns."""


@dataclass(frozen=True)
class Row:
    """An entrant's step in each repeat, and its steps with each seed."""

    name: str
    repeats: list[float]
    needed: list[Needed]

    @property
    def seconds(self) -> float:
        """To the target; a lower bound unless all seeds have reached it."""
        return fmean(one.steps for one in self.needed) * fmean(self.repeats)

    @property
    def extremes(self) -> tuple[float, float]:
        """The fewest and the most seconds to the target, over all seeds and repeats."""
        products = np.outer([one.steps for one in self.needed], self.repeats)
        return float(products.min()), float(products.max())

    @property
    def over(self) -> str:
        """What marks a lower bound."""
        return "" if all(one.reached for one in self.needed) else "over "

    @property
    def cell(self) -> str:
        """Seconds ± half their range over seeds and repeats, then steps × seconds a step."""
        if len(self.needed) < SEEDS:
            return f"not trained (? × {fmean(self.repeats):.2f})"
        steps = [one.steps for one in self.needed]
        spread = np.ptp(self.extremes) / 2
        product = f"{fmean(steps):,.0f} × {fmean(self.repeats):.2f}"
        return f"{self.over}{self.seconds:,.0f} ±{spread:,.0f} ({product})"


def rows(situation: Situation, timed: Timed, runs: Runs) -> dict[str, Row]:
    """Of the entrants that were timed, each with its faster number of connections."""
    found = {}
    for name in situation.entrants:
        tried = [timed["entrants"].get(name + suffix) for suffix in ("", PARALLEL)]
        if repeats := min((one["seconds"] for one in tried if one), key=fmean, default=None):
            rule = Rule.of(ENTRANTS[name], situation.nodes)
            needed = [steps for seed in range(SEEDS) if (steps := runs.needed(rule, seed))]
            found[name] = Row(name, repeats, needed)
    return found


def resolved_winner(rivals: Sequence[Row]) -> Row | None:
    """The row that has reached the target, and whose whole range lies below all the others'."""
    best = min(rivals, key=lambda row: row.seconds, default=None)
    if best is None or best.over:
        return None
    ahead = all(best.extremes[1] < row.extremes[0] for row in rivals if row is not best)
    return best if ahead else None


def table(timed: Mapping[str, Timed], runs: Runs) -> str:
    """In Markdown, a column for each situation; then the reference, pooled over its launches."""
    columns, references = [], []
    for key, one in timed.items():
        found = rows(SITUATIONS[key], one, runs)
        references.append(found.pop(REFERENCE))
        best = resolved_winner([row for row in found.values() if row.needed])
        columns.append({n: f"**{r.cell}**" if r is best else r.cell for n, r in found.items()})
    head = ["", *(setting(SITUATIONS[key], one) for key, one in timed.items())]
    lines = (
        [f"`{name}`" if '="' in name else name, *(column.get(name, "") for column in columns)]
        for name in ENTRANTS
        if any(name in column for column in columns)
    )
    pooled = Row(
        REFERENCE, [step for row in references for step in row.repeats], references[0].needed
    )
    launches = counted(len(references), "run")
    return f"{markdown(head, lines)}\n{REFERENCE}: {pooled.cell}, pooled from {launches}.\n"


def setting(situation: Situation, timed: Timed) -> str:
    """The hosts and their link."""
    far = f", {situation.round_trip:g} ms" if situation.round_trip else ""
    link = f"{timed['megabits']:,.0f} Mbit/s{far}"
    return f"{situation.title}: transfer {situation.transfer:g} × compute ({link})"
