"""Where results are saved, and what each file says about its run."""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results"


def about(benchmark: str) -> dict[str, str]:
    """Where, when and by which command results were measured."""

    def git(*words: str) -> str:
        command = ["git", "-C", str(ROOT), *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    # Results and the pages that show them change no measurement.
    changed = git("status", "--porcelain", "-uno", "--", ".", ":!benchmarks/results", ":!*.md")
    commit = git("rev-parse", "--short=12", "HEAD") + "-dirty" * bool(changed)
    return {
        "commit": commit or "unknown",
        "command": f"python -m benchmarks.{benchmark} " + " ".join(sys.argv[1:]),
        "date": time.strftime("%Y-%m-%d %H:%M"),
        "machine": f"{platform.machine()}, {os.cpu_count()} cores, Linux {platform.release()}",
        "python": platform.python_version(),
    }


class ResultFile:
    """Made before a run, so that it names the commit with which the run has begun."""

    def __init__(self, benchmark: str, stem: str) -> None:
        self._benchmark, self._stem, self._began = benchmark, stem, about(benchmark)

    def write(self, found: Mapping[str, Any], suffix: str = "") -> None:
        """Write ``results/STEM.json``, with a line for each of its rows."""
        commit = self._began["commit"]
        # Every launch imports the code anew, so a change during the run may have been measured.
        if about(self._benchmark)["commit"] != commit:
            commit = commit.removesuffix("-dirty") + "-dirty"
        text = json.dumps({"about": self._began | {"commit": commit}, **found})
        (RESULTS / f"{self._stem}{suffix}.json").write_text(text.replace("}, ", "},\n") + "\n")


def add_save(parser: argparse.ArgumentParser, benchmark: str) -> None:
    """Add ``--save``, whose value is a ``ResultFile``."""
    kind = partial(ResultFile, benchmark)
    parser.add_argument("--save", type=kind, metavar="STEM", help="a name in benchmarks/results")


def load(stem: str) -> dict[str, Any]:
    """Read such a file."""
    return dict(json.loads((RESULTS / f"{stem}.json").read_text()))
