"""Real training on slow links against Horovod on links without a limit: what does the network cost?

The task and the hosts are those of ``links.py``, with fewer steps.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench
from benchmarks.race.turns import in_turns
from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.links import LIMIT
from benchmarks.studies.pictures import COLOURS, picture

STEPS, EVERY, MOST = 75, 15, 1.1
KEYS = ("seeds 0 1 2 3", "seeds 4 5 6 7", "seeds 8 9 10 11")
"""The jobs are started anew for each key."""

HOROVOD = "Horovod without a limit"
OURS: dict[str, tuple[str, dict[str, Any]]] = {
    "Accurate in 4 bits at 200 Mbit/s": ("200mbit", {"bits": 4}),
    "Accurate in 3 bits at 50 Mbit/s": ("50mbit", {"bits": 3}),
    "Accurate under AWC at 50 Mbit/s": ("50mbit", {"timing": "awc"}),
}
NAMES = (HOROVOD, *OURS)

Runs = Mapping[str, Mapping[str, Sequence[float]]]
"""The seconds and test losses of each contender, with one seed."""


class Unlimited:
    """Trains on real ranks; see the top of this module."""

    title = "Slow links against links without a limit"
    about = (
        "The task and the hosts of [seconds to a loss](#seconds-to-a-loss-on-slow-links), with "
        f"{STEPS} steps of AdamW. All jobs exist at once and take turns of {EVERY} steps, as the "
        "speed of the machine drifts. The result is the time until the lowest test loss that all "
        "reach, interpolated between the tests after each turn. Eight ranks share two cores, so "
        "every millisecond of a processor counts four times. A link that has been idle lets "
        "256 kB pass at once. The bits were chosen with seed 0. The study needs root and an idle "
        "machine."
    )
    next_steps = "more seeds (`KEYS` in `unlimited.py`)."

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing."""
        return [key for key in KEYS if key not in found]

    def run(self, key: str) -> list[Runs]:
        """Train all contenders with these seeds."""
        results = in_turns([_entry(name, key.split()[1:]) for name in NAMES], LIMIT)
        by_seed = zip(*(ranks[0]["runs"] for ranks in results), strict=True)
        return [dict(zip(NAMES, runs, strict=True)) for runs in by_seed]

    def findings(self, found: Found) -> list[Finding]:
        """Compare each with Horovod."""
        return [self._finding(_seeds(found), name) for name in OURS]

    def _finding(self, seeds: Sequence[Runs], name: str) -> Finding:
        claim = f"{name} takes at most {MOST} times as long as {HOROVOD}."
        if not seeds:
            return Finding(claim, "not run", "")
        ratio = Interval.of([_seconds(runs, name) / _seconds(runs, HOROVOD) for runs in seeds])
        text = f"the ratio is {ratio.mean:.2f} ±{ratio.half:.2f}; {ratio.count} seeds."
        return Finding(claim, (-ratio).verdict(-MOST), text)

    def table(self, found: Found) -> list[Sequence[str]]:
        """The means over all seeds."""
        rows: list[Sequence[str]] = [["", "seconds to the loss", "ms a step", "last test loss"]]
        for name in NAMES:
            every = [
                (_seconds(runs, name), runs[name]["seconds"][-1], runs[name]["losses"][-1])
                for runs in _seeds(found)
            ]
            seconds, whole, loss = map(statistics.fmean, zip(*every, strict=True))
            rows.append([name, f"{seconds:.1f}", f"{1000 * whole / STEPS:.0f}", f"{loss:.3f}"])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the test loss of the first seed over the seconds."""
        with picture(path) as axes:
            for name, colour in zip(NAMES, COLOURS, strict=False):
                run = _seeds(found)[0][name]
                axes.plot(run["seconds"], run["losses"], color=colour, label=name)
            axes.set(xlabel="seconds", ylabel="test loss", title=self.title)
            axes.legend(frameon=False)


def _entry(name: str, seeds: Sequence[str]) -> tuple[Bench, Contender]:
    rate, how = None, ("--compression", "none")
    if name in OURS:
        rate, options = OURS[name]
        how = "--options", json.dumps({"recipe": "accurate", **options})
    arguments = *how, "--every", f"{EVERY}", "--seed", *seeds
    return Bench(rate=rate, steps=STEPS), Contender(name, name, "text", arguments)


def _seeds(found: Found) -> list[Runs]:
    return [runs for key in KEYS for runs in found.get(key, ())]


def _seconds(runs: Runs, name: str) -> float:
    target, run = max(min(one["losses"]) for one in runs.values()), runs[name]
    for (then, high), (now, low) in pairwise(zip(run["seconds"], run["losses"], strict=True)):
        if low <= target < high:
            return then + (now - then) * (high - target) / (high - low)
    return run["seconds"][0]
