"""The table and the plot of one situation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.studies.pictures import COLOURS, picture
from benchmarks.to_loss.learning import Needed, Rule, Runs
from benchmarks.to_loss.situations import ENTRANTS, POWERSGD, REFERENCE, Situation


@dataclass(frozen=True)
class Row:
    """An entrant's step in each repeat, its bytes in a step, and its steps with each seed."""

    name: str
    repeats: list[float]
    nbytes: int
    needed: list[Needed]

    @property
    def seconds(self) -> float:
        """To the target; a lower bound unless all seeds have reached it."""
        return fmean(one.steps for one in self.needed) * fmean(self.repeats)


def rows(situation: Situation, timed: Mapping[str, Any], runs: Runs, seeds: int) -> list[Row]:
    """Of the entrants that were timed."""
    found = []
    for name in situation.entrants:
        if one := timed["entrants"].get(name):
            rule = Rule.of(ENTRANTS[name], situation.nodes)
            needed = [steps for seed in range(seeds) if (steps := runs.needed(rule, seed))]
            found.append(Row(name, one["seconds"], one["bytes"], needed))
    return found


def table(situation: Situation, timed: Mapping[str, Any], found: list[Row]) -> str:
    """In Markdown; ± is half the range of the repeats."""
    lines = [
        f"{_setting(situation, timed)}; a step alone takes {timed['compute']:.2f} s.\n",
        "| | seconds to the loss | ÷ first row | steps | seeds | seconds a step | kB a step |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for row in found:
        cells = ["not trained", "", "", "0"]
        if row.needed:
            over = "" if all(one.reached for one in row.needed) else "over "
            steps, ratio = fmean(one.steps for one in row.needed), row.seconds / found[0].seconds
            figures = f"{row.seconds:,.0f}", f"{ratio:.2f}", f"{steps:,.0f}"
            cells = [*(over + figure for figure in figures), f"{len(row.needed)}"]
        step = f"{fmean(row.repeats):.3f} ±{np.ptp(row.repeats) / 2:.3f}"
        name = f"`{row.name}`" if '="' in row.name else row.name
        lines.append(f"| {' | '.join([name, *cells, step])} | {row.nbytes / 1e3:,.0f} |")
    return "\n".join(lines)


def plot(situation: Situation, timed: Mapping[str, Any], found: list[Row], path: Path) -> None:
    """Each entrant's longest run with the first seed; of PowerSGD the best rank."""
    found = [row for row in found if row.needed]
    worse = sorted((row for row in found if row.name in POWERSGD), key=lambda row: row.seconds)[1:]
    colours = iter(COLOURS)
    with picture(path) as axes:
        for row in (row for row in found if row not in worse):
            steps, losses = np.transpose(row.needed[0].curve)
            axes.plot(
                steps * fmean(row.repeats),
                losses,
                color="grey" if row.name == REFERENCE else next(colours),
                linestyle="--" if row.name == REFERENCE else "-",
                linewidth=3 if row.name == situation.advice else 1.5,
                label=row.name,
            )
        axes.axhline(found[0].needed[0].curve[-1][1], color="black", linewidth=0.8)
        axes.set(xscale="log", xlabel="seconds (steps × measured step)", ylabel="test loss")
        axes.set_title(_setting(situation, timed))
        axes.xaxis.set_major_formatter("{x:,.0f}")
        axes.figure.legend(loc="outside lower center", ncols=3, frameon=False, fontsize=10)


def _setting(situation: Situation, timed: Mapping[str, Any]) -> str:
    far = f", {situation.round_trip:g} ms" if situation.round_trip else ""
    link = f"{timed['megabits']:,.1f} Mbit/s{far}"
    return f"{situation.title}: transfer {situation.transfer:g} times compute ({link})"
