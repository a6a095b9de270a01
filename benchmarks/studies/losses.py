"""Real training that loses half of its nodes: is the result that of the smaller job?

Each run starts real ranks on this machine. So it needs idle cores, and runs only if the command
names the study.
"""

from __future__ import annotations

import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.studies.claims import Finding, Interval
from benchmarks.studies.contract import Found
from benchmarks.studies.pictures import COLOURS, MARKERS, picture

PROGRAM = Path(__file__).parents[1] / "churn" / "survivors.py"
SEEDS, STEPS, LOST_AT = 5, 300, (75, 150)
LIMIT = 1200.0
"""Seconds that a run may take."""

MORE = 0.02
"""How much the test loss may rise."""

LOST, SMALL = "4 nodes, 2 are lost", "2 nodes"
CONTENDERS = (LOST, SMALL)


class Losses:
    """Trains on real ranks; see the top of this module."""

    title = "Training without lost nodes"
    about = (
        "A transformer with 800,000 weights learns the text of Python's library. Four nodes start, "
        f"and two of them are killed after {LOST_AT[0]} and {LOST_AT[1]} of {STEPS} steps. The "
        "comparison is a job that has two nodes from the start. The nodes are real ranks on one "
        "machine with two cores."
    )

    def wanted(self, found: Found) -> list[str]:
        """All runs that are missing."""
        keys = [_key(contender, seed) for seed in range(SEEDS) for contender in CONTENDERS]
        return [key for key in keys if key not in found]

    def run(self, key: str) -> dict[str, Any]:
        """Train once; returns the test loss and the seconds of a step."""
        name, seed = key.split("; seed ")
        nodes, lost = (4, LOST_AT) if name == LOST else (2, ())
        hosts = ",".join(["localhost"] * nodes)
        launcher = [sys.executable, "-m", "gossip_hvd", "launch", "--hosts", hosts]
        program = [sys.executable, str(PROGRAM), str(STEPS), seed, *map(str, lost)]
        folders = [str(Path(sys.executable).parent), os.environ["PATH"]]
        variables = {"PATH": os.pathsep.join(folders), "PYTHONPATH": str(Path(__file__).parents[2])}
        done = subprocess.run(
            [*launcher, *program],
            env={**os.environ, **variables},
            capture_output=True,
            text=True,
            timeout=LIMIT,
        )
        line = re.search(r"result: (.*)", done.stdout)
        if line is None:
            raise RuntimeError(f"{key}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
        result: dict[str, Any] = json.loads(line[1])
        return result

    def findings(self, found: Found) -> list[Finding]:
        """Compare the losses with those of the small job."""
        claim = (
            f"After two of four nodes are lost, the test loss is at most {MORE} above that of a "
            "job of two nodes."
        )
        if self.wanted(found):
            return [Finding(claim, "not run", "")]
        losses = zip(_all(found, "loss", SMALL), _all(found, "loss", LOST), strict=True)
        less = Interval.of([small - lost for small, lost in losses])
        return [Finding(claim, less.verdict(-MORE), f"{(-less).text(3)} in the test loss.")]

    def table(self, found: Found) -> list[Sequence[str]]:
        """The means over all seeds."""
        rows: list[Sequence[str]] = [["job", "test loss, bits per byte", "median step, ms"]]
        for name in CONTENDERS:
            loss, step = (statistics.fmean(_all(found, what, name)) for what in ("loss", "step"))
            rows.append([name, f"{loss:.3f}", f"{1000 * step:.0f}"])
        return rows

    def plot(self, found: Found, path: Path) -> None:
        """Draw the test loss of each job, seed by seed."""
        with picture(path) as axes:
            for name, colour, marker in zip(CONTENDERS, COLOURS, MARKERS, strict=False):
                losses = _all(found, "loss", name)
                axes.plot(range(SEEDS), losses, marker, color=colour, label=name, markersize=9)
            axes.set_xticks(range(SEEDS))
            axes.set_xlabel("seed")
            axes.set_ylabel("test loss, bits per byte")
            axes.set_title(self.title)
            axes.legend(frameon=False)


def _key(contender: str, seed: int) -> str:
    return f"{contender}; seed {seed}"


def _all(found: Found, what: str, contender: str) -> list[float]:
    return [found[_key(contender, seed)][what] for seed in range(SEEDS)]
