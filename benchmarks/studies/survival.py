"""What does a step cost if training can continue without a lost node, and no node is lost?

The study uses four hosts of ``benchmarks.testbed`` with two ranks each. It needs root and an idle
machine, so it runs only if the command names it.
"""

from __future__ import annotations

import itertools
import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from benchmarks.testbed import Testbed

PAIRS, STEPS, EVERY, LIMIT = 8, 120, 20, 900.0
RATE = "200mbit"

OPTIONS = ("--every", str(EVERY), "--options", json.dumps({"method": "crossover"}))
ABORTS, CONTINUES = "over MPI: a lost node ends the job", "a lost node leaves the job"
CONTENDERS = {
    name: Contender(name, name, "text", OPTIONS, survives=name == CONTINUES)
    for name in (ABORTS, CONTINUES)
}


class Survival:
    """Trains on real ranks; see the top of this module."""

    title = "The price of being able to lose a node"
    about = (
        "A transformer with 800,000 weights learns the text of Python's library on four hosts with "
        f"two ranks each, whose links have 200 Mbit/s. {PAIRS} jobs run over MPI, where a lost "
        'node would end them, and as many with `on_node_loss="continue"`, in turn. No node is '
        f"lost. The result of a run is the median time of {EVERY} steps, for one step."
    )

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing, in pairs."""
        keys = [_key(name, pair) for pair in range(PAIRS) for name in CONTENDERS]
        return [key for key in keys if key not in found]

    def run(self, key: str) -> Any:
        """Train once; returns the seconds of a step."""
        name, pair = key.split("; pair ")
        bench = Bench(rate=RATE, steps=STEPS)
        with Testbed(bench.hosts, RATE) as bed:
            ranks = launch(bed, bench, CONTENDERS[name], ("--seed", pair), LIMIT)
        times = itertools.pairwise(ranks[0]["runs"][0]["seconds"])
        return round(statistics.median(after - before for before, after in times) / EVERY, 5)

    def findings(self, found: Found) -> list[Finding]:
        """Compare the two jobs, pair by pair."""
        claim = "If no node is lost, a step takes at most 1 % longer than over MPI."
        if self.wanted(found):
            return [Finding(claim, "not run", "")]
        pairs = zip(_steps(found, ABORTS), _steps(found, CONTINUES), strict=True)
        less = Interval.of([100 * (1 - own / mpi) for mpi, own in pairs])
        return [Finding(claim, less.verdict(-1.0), f"{(-less).text(1)} % in the time of a step.")]

    def table(self, found: Found) -> list[Sequence[str]]:
        """The time of a step over all pairs."""
        rows: list[Sequence[str]] = [["job", "step, ms: median", "shortest and longest"]]
        for name in CONTENDERS:
            steps = [1000 * step for step in _steps(found, name)]
            middle = f"{statistics.median(steps):.0f}"
            rows.append([name, middle, f"{min(steps):.0f} to {max(steps):.0f}"])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the time of a step in each pair."""
        with picture(path) as axes:
            longest = 0.0
            for name, colour, marker in zip(CONTENDERS, COLOURS, MARKERS, strict=False):
                steps = [1000 * step for step in _steps(found, name)]
                longest = max(longest, *steps)
                axes.plot(range(PAIRS), steps, marker, color=colour, label=name, markersize=9)
            axes.set_xticks(range(PAIRS))
            axes.set_xlabel("pair")
            axes.set_ylabel("median step, ms")
            axes.set_ylim(0, 1.1 * longest)
            axes.set_title(self.title)
            axes.legend(frameon=False)


def _key(name: str, pair: int) -> str:
    return f"{name}; pair {pair}"


def _steps(found: Found, name: str) -> list[float]:
    return [found[_key(name, pair)] for pair in range(PAIRS)]
