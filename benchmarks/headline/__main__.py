"""Repeats the headline of README: whole runs on two simulated hosts, timed by the wall clock.

    python -m benchmarks.headline                                        # about an hour; needs root
    python -m benchmarks.headline --entrants run alone lead --seeds 1    # six minutes

With --save it writes its results, the tables of README and Results, and the picture.
benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from benchmarks.headline import report
from benchmarks.headline.entrants import ENTRANTS, IN_HEADLINE, SEEDS
from benchmarks.headline.task import TARGET
from benchmarks.headline.tuning import chosen
from benchmarks.headline.whole_run import whole_runs
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import ResultFile, about
from benchmarks.testbed import TestbedError, exit_on_sigterm, refusal
from tools.tables import outdated


def measure(entrants: Sequence[str], seeds: Sequence[int]) -> dict[str, Any]:
    """Run the entrants one after the other, seed by seed, so that a drift meets all alike."""
    settings = [*map(chosen, entrants)]
    by_seed = [whole_runs(settings, seed) for seed in seeds]
    found = {
        setting.entrant: {**asdict(setting), "runs": [runs[i] for runs in by_seed]}
        for i, setting in enumerate(settings)
    }
    return {"target": TARGET, "entrants": found}


def main() -> str | None:
    """Measure and print; returns why it cannot."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.headline",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--entrants", nargs="+", choices=ENTRANTS, default=list(IN_HEADLINE))
    parser.add_argument("--seeds", nargs="+", type=int, default=list(SEEDS))
    parser.add_argument("--save", action="store_true", help="needs a clean commit")
    asked, began = parser.parse_args(), time.monotonic()
    if reason := refusal():
        return reason
    if asked.save and sys.argv[1:] != ["--save"]:
        return "--save is for the whole headline, without other options."
    if asked.save and about("headline")["commit"].endswith("-dirty"):
        return "commit your changes first, since the results name their commit."
    file = ResultFile("headline", report.STEM)
    try:
        found = measure(asked.entrants, asked.seeds)
    except (ContenderError, TestbedError) as error:
        return f"{error}"
    minutes = round((time.monotonic() - began) / 60)
    if asked.save:
        file.write({"minutes": minutes, **found})
    print(f"\n{report.table(found)}\nIt took {minutes} minutes.")
    if asked.save:
        report.plot()
        for page, text in outdated(report.TABLES).items():
            page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    if problem := main():
        sys.exit(f"headline: {problem}")
