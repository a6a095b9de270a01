"""Where results are saved, and what each file says about its run."""

from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Mapping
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


def save(stem: str, benchmark: str, found: Mapping[str, Any]) -> None:
    """Write ``results/STEM.json``, with a line for each of its rows."""
    text = json.dumps({"about": about(benchmark), **found})
    (RESULTS / f"{stem}.json").write_text(text.replace("}, ", "},\n") + "\n")


def load(stem: str) -> dict[str, Any]:
    """Read such a file."""
    return dict(json.loads((RESULTS / f"{stem}.json").read_text()))
