"""Real training on slow links: how many seconds does a transformer need to reach a test loss?

The study uses four hosts of ``benchmarks.testbed`` with two ranks each. It needs root and an idle
machine, so it runs only if the command names it. All contenders train on the same batches, with the
same learning rate.
"""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, picture
from benchmarks.testbed import Testbed

SEEDS, STEPS, LIMIT = 3, 150, 3600.0
RATES = ("200mbit", "50mbit")
MORE = 0.02
"""How much the test loss may rise with a narrow wire."""

HOROVOD, HOROVOD_FP16, GOSSIP, GOSSIP_INT8 = (
    "Horovod",
    "Horovod fp16",
    "Crossover AWC",
    "Crossover AWC 8 bits",
)


def _gossip(**options: str) -> tuple[str, str]:
    return "--options", json.dumps({"method": "crossover", "timing": "awc", **options})


CONTENDERS = {
    HOROVOD: ("--compression", "none"),
    HOROVOD_FP16: ("--compression", "fp16"),
    GOSSIP: _gossip(),
    GOSSIP_INT8: _gossip(wire_dtype="int8"),
}


class Links:
    """Trains on real ranks; see the top of this module."""

    title = "Seconds to a loss on slow links"
    about = (
        "A transformer with 800,000 weights learns the text of Python's library on four hosts with "
        "two ranks each, whose links have 200 or 50 Mbit/s. The result is the time until the test "
        "loss is one that all contenders reach. The study needs root and an idle machine for "
        f"{len(RATES) * len(CONTENDERS) * SEEDS} runs of some minutes each."
    )

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing."""
        keys = [_key(r, c, s) for s in range(SEEDS) for r in RATES for c in CONTENDERS]
        return [key for key in keys if key not in found]

    def run(self, key: str) -> dict[str, Any]:
        """Train once; returns test losses, and the training seconds before each of them."""
        rate, name, seed = key.split("; ")
        return trained(name, rate, STEPS, (*CONTENDERS[name], "--seed", seed.removeprefix("seed ")))

    def findings(self, found: Found) -> list[Finding]:
        """Compare gossip with Horovod, first in float32, then with narrow wires."""
        return [
            *(
                self._finding(found, rate, ours, theirs)
                for rate in RATES
                for ours, theirs in ((GOSSIP, HOROVOD), (GOSSIP_INT8, HOROVOD_FP16))
            ),
            self._loss_of_8_bits(found),
        ]

    def _loss_of_8_bits(self, found: Found) -> Finding:
        claim = f"With 8 bits for each value the last loss rises by at most {MORE}."
        if self.wanted(found):
            return Finding(claim, "not run", "")
        pairs = [(_key(RATES[0], one, s) for one in (GOSSIP, GOSSIP_INT8)) for s in range(SEEDS)]
        less = Interval.of([found[a]["losses"][-1] - found[b]["losses"][-1] for a, b in pairs])
        return Finding(claim, less.verdict(-MORE), f"{(-less).text(3)} in the test loss.")

    def _finding(self, found: Found, rate: str, ours: str, theirs: str) -> Finding:
        claim = f"At {_words(rate)} {ours} reaches the loss sooner than {theirs}."
        if self.wanted(found):
            return Finding(claim, "not run", "")
        pairs = zip(_seconds(found, rate, theirs), _seconds(found, rate, ours), strict=True)
        ratio = Interval.of([math.log(other / own) for other, own in pairs])
        low, high = math.exp(ratio.mean - ratio.half), math.exp(ratio.mean + ratio.half)
        text = f"{math.exp(ratio.mean):.2f} times as fast, interval {low:.2f} to {high:.2f}."
        return Finding(claim, ratio.verdict(), text)

    def table(self, found: Found) -> list[Sequence[str]]:
        """The mean seconds until the loss is reached, over all seeds."""
        rows: list[Sequence[str]] = [["seconds", *map(_words, RATES)]]
        for name in CONTENDERS:
            means = [statistics.fmean(_seconds(found, rate, name)) for rate in RATES]
            rows.append([name, *(f"{mean:.0f}" for mean in means)])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the test loss over the seconds at the slowest rate, one line for each seed."""
        with picture(path) as axes:
            for place, name in enumerate(CONTENDERS):
                for seed in range(SEEDS):
                    run = found[_key(RATES[-1], name, seed)]
                    label = None if seed else name
                    axes.plot(run["seconds"], run["losses"], color=COLOURS[place], label=label)
            axes.set_xlabel(f"seconds, links of {_words(RATES[-1])}")
            axes.set_ylabel("test loss")
            axes.set_title(self.title)
            axes.legend(frameon=False)


def trained(name: str, rate: str | None, steps: int, arguments: tuple[str, ...]) -> dict[str, Any]:
    """The seconds and test losses of one run, on hosts that are made for it."""
    bench = Bench(rate=rate, steps=steps)
    with Testbed(bench.hosts, rate) as bed:
        ranks = launch(bed, bench, Contender(name, name, "text", arguments), timeout=LIMIT)
    return dict(ranks[0]["runs"][0])


def _words(rate: str) -> str:
    return rate.replace("mbit", " Mbit/s")


def _key(rate: str, name: str, seed: int) -> str:
    return f"{rate}; {name}; seed {seed}"


def _seconds(found: Found, rate: str, name: str) -> list[float]:
    """For each seed, the seconds until the lowest loss that all contenders reach with this seed."""
    times = []
    for seed in range(SEEDS):
        target = max(min(found[_key(rate, one, seed)]["losses"]) for one in CONTENDERS)
        run = found[_key(rate, name, seed)]
        pairs = zip(run["seconds"], run["losses"], strict=True)
        times.append(next(seconds for seconds, loss in pairs if loss <= target))
    return times
