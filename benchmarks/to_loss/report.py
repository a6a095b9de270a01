"""The table of all situations, and the plot of one."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.studies.pictures import COLOURS, picture
from benchmarks.to_loss.learning import SEEDS, Needed, Rule, Runs
from benchmarks.to_loss.situations import ENTRANTS, POWERSGD, REFERENCE, SITUATIONS, Situation
from benchmarks.to_loss.timing import PARALLEL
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
    def over(self) -> str:
        """What marks a lower bound."""
        return "" if all(one.reached for one in self.needed) else "over "

    @property
    def cell(self) -> str:
        """Seconds ± half their range over seeds and repeats, then steps × seconds a step."""
        if len(self.needed) < SEEDS:
            return f"not trained (? × {fmean(self.repeats):.2f})"
        steps = [one.steps for one in self.needed]
        spread = np.ptp(np.outer(steps, self.repeats)) / 2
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


def table(timed: Mapping[str, Timed], runs: Runs) -> str:
    """In Markdown, a column for each situation; the fewest seconds on its link are bold."""
    columns = []
    for key, one in timed.items():
        found = rows(SITUATIONS[key], one, runs)
        rivals = [row for row in found.values() if row.needed and row.name != REFERENCE]
        best = min(rivals, key=lambda row: row.seconds, default=None)
        columns.append({n: f"**{r.cell}**" if r is best else r.cell for n, r in found.items()})
    head = ["", *(setting(SITUATIONS[key], one) for key, one in timed.items())]
    lines = (
        [f"`{name}`" if '="' in name else name, *(column.get(name, "") for column in columns)]
        for name in ENTRANTS
        if any(name in column for column in columns)
    )
    return markdown(head, lines)


def plot(situation: Situation, timed: Timed, runs: Runs, path: Path) -> None:
    """Each entrant's longest run with the first seed; of PowerSGD the best rank."""
    found = [row for row in rows(situation, timed, runs).values() if row.needed]
    worse = sorted((row for row in found if row.name in POWERSGD), key=lambda row: row.seconds)[1:]
    colours = iter(COLOURS)
    with picture(path, (10, 3.4)) as axes:
        for row in (row for row in found if row not in worse):
            steps, losses = np.transpose(row.needed[0].curve)
            axes.plot(
                steps * fmean(row.repeats),
                losses,
                color="grey" if row.name == REFERENCE else next(colours),
                linestyle="--" if row.name == REFERENCE else "-",
                linewidth=3 if row.name == situation.advice else 1.5,
                label=f"ours: {row.name}" if ENTRANTS[row.name].library == "gossip" else row.name,
            )
        axes.axhline(runs.target(0), color="black", linewidth=0.8, label="all-reduce's final loss")
        axes.set(xscale="log", ylabel="test loss")
        axes.set_xlabel("seconds (simulated steps × measured step time), log scale")
        axes.xaxis.get_major_locator().set_params(subs=(1, 3))
        axes.set_title(setting(situation, timed))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.figure.legend(loc="outside right center", frameon=False, fontsize=11)


def setting(situation: Situation, timed: Timed) -> str:
    """The hosts and their link."""
    far = f", {situation.round_trip:g} ms" if situation.round_trip else ""
    link = f"{timed['megabits']:,.{int(timed['megabits'] < 10)}f} Mbit/s{far}"
    return f"{situation.title}: transfer {situation.transfer:g} × compute ({link})"
