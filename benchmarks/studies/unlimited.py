"""Real training on slow links against Horovod on links without a limit: what does the network cost?

The task and the hosts are those of ``links.py``, with fewer steps.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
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
HOROVOD = "Horovod without a limit"

Runs = Mapping[str, Mapping[str, Sequence[float]]]
"""The seconds and test losses of each contender, with one seed."""


@dataclass(frozen=True)
class Unlimited:
    """Trains on real ranks; see the top of this module.

    Attributes:
        title: the heading.
        about: a description of the runs.
        ours: for the name of each contender, the rate of its links and its options.
        seeds: the jobs are started anew for every four. No two studies may share one, since
            results are copied by their key.
        turn: steps of one job, after which the next one goes on.
    """

    title: str
    about: str
    ours: Mapping[str, tuple[str, dict[str, Any]]]
    seeds: range
    turn: int

    @property
    def _names(self) -> tuple[str, ...]:
        return HOROVOD, *self.ours

    @property
    def _keys(self) -> list[str]:
        return [f"seeds {s} {s + 1} {s + 2} {s + 3}" for s in self.seeds[::4]]

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing."""
        return [key for key in self._keys if key not in found]

    def run(self, key: str) -> list[Runs]:
        """Train all contenders with these seeds."""
        results = in_turns([self._entry(name, key.split()[1:]) for name in self._names], LIMIT)
        by_seed = zip(*(ranks[0]["runs"] for ranks in results), strict=True)
        return [dict(zip(self._names, runs, strict=True)) for runs in by_seed]

    def findings(self, found: Found) -> list[Finding]:
        """Compare each with Horovod."""
        return [self._finding(self._seeds(found), name) for name in self.ours]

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
        for name in self._names:
            every = [
                (_seconds(runs, name), runs[name]["seconds"][-1], runs[name]["losses"][-1])
                for runs in self._seeds(found)
            ]
            seconds, whole, loss = map(statistics.fmean, zip(*every, strict=True))
            rows.append([name, f"{seconds:.1f}", f"{1000 * whole / STEPS:.0f}", f"{loss:.3f}"])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the test loss of the first seed over the seconds."""
        with picture(path) as axes:
            for name, colour in zip(self._names, COLOURS, strict=False):
                run = self._seeds(found)[0][name]
                axes.plot(run["seconds"], run["losses"], color=colour, label=name)
            axes.set(xlabel="seconds", ylabel="test loss", title=self.title)
            axes.legend(frameon=False)

    def _entry(self, name: str, seeds: Sequence[str]) -> tuple[Bench, Contender]:
        rate, how = None, ("--compression", "none")
        if name in self.ours:
            rate, options = self.ours[name]
            how = "--options", json.dumps(options)
        arguments = *how, "--every", f"{EVERY}", "--turn", f"{self.turn}", "--seed", *seeds
        return Bench(rate=rate, steps=STEPS), Contender(name, name, "text", arguments)

    def _seeds(self, found: Found) -> list[Runs]:
        return [runs for key in self._keys for runs in found.get(key, ())]


def _seconds(runs: Runs, name: str) -> float:
    target, run = max(min(one["losses"]) for one in runs.values()), runs[name]
    for (then, high), (now, low) in pairwise(zip(run["seconds"], run["losses"], strict=True)):
        if low <= target < high:
            return then + (now - then) * (high - target) / (high - low)
    return run["seconds"][0]


UNLIMITED = Unlimited(
    title="Slow links against links without a limit",
    about="The task and the hosts of [seconds to a loss](#seconds-to-a-loss-on-slow-links), with "
    f"{STEPS} steps of AdamW. All jobs exist at once and take turns of {EVERY} steps, as the "
    "speed of the machine drifts. The result is the time until the lowest test loss that all "
    "reach, interpolated between the tests after each turn. Eight ranks share two cores, so "
    "every millisecond of a processor counts four times. A link that has been idle lets "
    "256 kB pass at once. The bits were chosen with seed 0. The study needs root and an idle "
    "machine.",
    ours={
        "Accurate in 4 bits at 200 Mbit/s": ("200mbit", {"recipe": "accurate", "bits": 4}),
        "Accurate in 3 bits at 50 Mbit/s": ("50mbit", {"recipe": "accurate", "bits": 3}),
        "Accurate under AWC at 50 Mbit/s": ("50mbit", {"recipe": "accurate", "timing": "awc"}),
    },
    seeds=range(12),
    turn=EVERY,
)

UNLIMITED_ROTATED = Unlimited(
    title="Two bits on the slowest links",
    about="The same with [`rotated_allreduce`](../../docs/methods.md#rotated_allreduce) "
    "and turns of 5 steps, "
    "on another machine with two cores. Its bits were chosen with two other seeds, and the number "
    "of seeds was fixed before the first run. A node sends 410 kB in a step, so the 256 kB that "
    "pass at once matter: on a link without them the same bytes take up to 41 ms more. "
    "These runs predate the quantizer's last change, which altered neither bytes nor error.",
    ours={"Rotated all-reduce at 50 Mbit/s": ("50mbit", {"method": "rotated_allreduce"})},
    seeds=range(12, 36),
    turn=5,
)
