"""What do nodes with data of their own cost each recommended option, and what do merges cost it?"""

from __future__ import annotations

import itertools
import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture

SEEDS = (0, 1)
NODES, BATCH, STEPS = 4, 32, 600
RATES = {"AdamW": 2e-3, "SGD": 0.05}

OPTIONS: dict[str, dict[str, Any]] = {
    "sparse": {"recipe": "sparse"},
    "accurate": {"recipe": "accurate"},
    "default": {},
    "delayed int8": {"timing": "delayed", "wire_dtype": "int8"},
    "delayed int4": {"timing": "delayed", "wire_dtype": "int4"},
}
"""The arguments of ``DistributedOptimizer`` that are compared."""

SHUFFLED, MODERATE, EXTREME, MERGED = "shuffled", "moderate", "extreme", "merged every 10 steps"
SETTINGS = {
    SHUFFLED: {"skew": SHUFFLED},
    MODERATE: {"skew": MODERATE},
    EXTREME: {"skew": EXTREME},
    MERGED: {"skew": SHUFFLED, "merge_every": 10},
}


class SkewStudy:
    """Every recommended option on shuffled and on skewed data, and with frequent merges."""

    title = "Data of their own, and frequent merges"
    about = (
        "A dense network with 118,000 weights takes 600 steps on Fashion-MNIST, on 4 nodes of 32 "
        "images, with AdamW at 0.002 or SGD with momentum 0.9 at 0.05. With *moderate* skew each "
        "node draws its frequencies of the labels from a Dirichlet distribution with α = 1; with "
        "*extreme* skew it has two or three classes of its own. Each run also gives its sampled "
        "gradients to the job's check for skewed data. The two seeds were fixed beforehand."
    )

    def run(self, key: str) -> Any:
        """Make one run; only this needs PyTorch."""
        from benchmarks.studies.sparse_runs import trained

        return trained(json.loads(key))

    def wanted(self, found: Found) -> list[str]:
        """The missing runs, seed by seed."""
        runs = itertools.product(SEEDS, OPTIONS, RATES, SETTINGS)
        return [key for seed, *row in runs if (key := _key(*row, seed)) not in found]

    def findings(self, found: Found) -> list[Finding]:
        """For each option the cost of skew and of merges; then the warning's hits and misses."""
        findings = []
        for name, setting in itertools.product(OPTIONS, (EXTREME, MERGED)):
            claim = "loses under 3 points to extreme skew"
            claim, limit = (claim, -3) if setting == EXTREME else ("loses under 1 to merges", -1)
            gains = {
                optimizer: Interval.of(gain)
                for optimizer in RATES
                if (gain := _gains(found, name, optimizer, setting))
            }
            if len(gains) < len(RATES):
                findings.append(Finding(f"{name} {claim}.", "not run", ""))
                continue
            each = "; ".join(f"{optimizer} {gain.text(1)}" for optimizer, gain in gains.items())
            verdict = min(gains.values(), key=lambda gain: gain.mean).verdict(limit)
            findings.append(Finding(f"{name} {claim}.", verdict, f"Points: {each}."))
        return [*findings, self._warnings(found)]

    def _warnings(self, found: Found) -> Finding:
        counts = {}
        for setting in SETTINGS:
            names = (name for name in OPTIONS if name != "accurate")  # It has nothing to warn of.
            rows = itertools.product(names, RATES)
            steps = [step for row in rows for step in _values(found, *row, setting, "warned")]
            counts[setting] = sum(step > 0 for step in steps), len(steps)
        claim = "The job warns of extreme skew, and never on shuffled data."
        if not counts[EXTREME][1]:
            return Finding(claim, "not run", "")
        right = len(set(counts[EXTREME])) == 1 and not counts[SHUFFLED][0] + counts[MERGED][0]
        each = "; ".join(f"{setting} {a} of {b}" for setting, (a, b) in counts.items())
        return Finding(claim, "held" if right else "refuted", f"Runs that warn: {each}.")

    def table(self, found: Found) -> list[Sequence[str]]:
        """The mean test accuracy of every option and setting."""
        rows: list[Sequence[str]] = [("option", "optimizer", *SETTINGS)]
        for optimizer, name in itertools.product(RATES, OPTIONS):
            values = [_values(found, name, optimizer, setting) for setting in SETTINGS]
            cells = (f"{statistics.fmean(one):.1f}" if one else "" for one in values)
            rows.append((name, optimizer, *cells))
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw each option's accuracy with AdamW over the skew."""
        skews = SHUFFLED, MODERATE, EXTREME
        with picture(path) as axes:
            for name, colour, marker in zip(OPTIONS, COLOURS, MARKERS, strict=False):
                means = [statistics.fmean(_values(found, name, "AdamW", one)) for one in skews]
                axes.plot(skews, means, color=colour, marker=marker, label=name)
            axes.set(title=self.title, xlabel="skew of the labels", ylabel="test accuracy, AdamW")
            axes.legend(frameon=False)


def _key(name: str, optimizer: str, setting: str, seed: int) -> str:
    run = {"task": "dense", "rule": "options", "options": OPTIONS[name], "optimizer": optimizer}
    run |= {"nodes": NODES, "batch": NODES * BATCH, "steps": STEPS, "rate": RATES[optimizer]}
    return json.dumps({**run, **SETTINGS[setting], "seed": seed})


def _values(
    found: Found, name: str, optimizer: str, setting: str, of: str = "accuracy"
) -> list[float]:
    keys = (_key(name, optimizer, setting, seed) for seed in SEEDS)
    return [found[key][of] for key in keys if key in found]


def _gains(found: Found, name: str, optimizer: str, setting: str) -> list[float]:
    """For each seed, the accuracy in a setting less that on shuffled data without merges."""
    there, plain = (_values(found, name, optimizer, one) for one in (setting, SHUFFLED))
    return [a - b for a, b in zip(there, plain, strict=False)]


SKEW = SkewStudy()
