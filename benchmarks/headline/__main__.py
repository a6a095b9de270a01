"""Repeats the headline of README: whole runs on two simulated hosts, timed by the wall clock.

    python -m benchmarks.headline                      # 30 minutes on two idle cores; needs root
    python -m benchmarks.headline --tasks scratch --entrants sparse alone --seeds 1    # 2 minutes

With --save it writes its results, the tables of README and Results, and the plot.
benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from benchmarks.headline import report
from benchmarks.headline.entrants import ALONE, ENTRANTS, FP16, OURS, SEEDS
from benchmarks.headline.tasks import TASKS, check_steps, data_file, trigram_loss
from benchmarks.headline.tuning import chosen
from benchmarks.headline.whole_run import link_kilobits, step_seconds, whole_run
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import ResultFile, about
from benchmarks.testbed import TestbedError, exit_on_sigterm, refusal
from tools.tables import outdated

FAR_BEHIND = 2.5
"""An entrant that takes so many times as long as one machine alone runs with one seed only."""


def measure(task: str, entrants: Sequence[str], seeds: Sequence[int]) -> dict[str, Any]:
    """Run the entrants one after the other, seed by seed, so that a drift meets all alike."""
    settings = {name: chosen(task, name) for name in entrants}
    kilobits = link_kilobits(chosen(task, OURS))
    runs: dict[str, list[dict[str, Any]]] = {name: [] for name in entrants}
    for seed in seeds:
        for name, setting in settings.items():
            if name == FP16 or _is_far_behind(runs, name):
                continue
            run = whole_run(setting, seed, check_steps(setting.steps, setting.period), kilobits)
            runs[name].append(run)
            print(f"{task}, seed {seed}, {name}: {run['checks'][-1]}", flush=True)
    if FP16 in settings:  # A whole run would take as long as all others together.
        runs[FP16] = [{"step": step_seconds(settings[FP16], kilobits)}]
    return {
        "target": TASKS[task].target,
        "trigram": trigram_loss(TASKS[task], dict(np.load(data_file(task)))),
        "kilobits": kilobits,
        "entrants": {name: {**asdict(settings[name]), "runs": runs[name]} for name in entrants},
    }


def _is_far_behind(runs: Mapping[str, Sequence[Any]], name: str) -> bool:
    """Whether an entrant's first run was so slow that further seeds would decide nothing."""
    if not (runs[name] and runs.get(ALONE)):
        return False
    its, alone = (runs[one][0]["checks"][-1]["seconds"] for one in (name, ALONE))
    return bool(its > FAR_BEHIND * alone)


def main() -> str | None:
    """Measure and print; returns why it cannot."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.headline",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--entrants", nargs="+", choices=ENTRANTS, default=list(ENTRANTS))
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
        found = {task: measure(task, asked.entrants, asked.seeds) for task in asked.tasks}
    except (ContenderError, TestbedError) as error:
        return f"{error}"
    minutes = round((time.monotonic() - began) / 60)
    if asked.save:
        file.write({"minutes": minutes, "tasks": found})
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
