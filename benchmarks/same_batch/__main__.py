"""Times one configuration on one machine, and under `run --same-batch` on two simulated hosts.

    python -m benchmarks.same_batch --seeds 1    # about 20 minutes a seed; needs root

Each run is stored when it ends, and the command goes on with those that are missing. With --save
they are stored in benchmarks/results, and the table of Results is rewritten.
"""

from __future__ import annotations

import argparse
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.headline.task import data_file
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import RESULTS, ROOT, about
from benchmarks.same_batch.runs import ENTRANTS, run_once
from benchmarks.testbed import TestbedError, exit_on_sigterm, refusal
from tools.tables import Tables, markdown, outdated

SAVED = RESULTS / "same_batch.jsonl"

Run = dict[str, Any]


def stored(file: Path) -> list[Run]:
    """Return the runs in a file, which has a line for each."""
    return [*map(json.loads, file.read_text().splitlines())] if file.exists() else []


def measure(file: Path, names: list[str], steps: int, seed: int) -> None:
    """Make the missing runs of a seed; those of one machine two at a time, on a core each."""
    done = {run["entrant"] for run in stored(file) if (run["steps"], run["seed"]) == (steps, seed)}
    missing = [name for name in names if name not in done]
    alone = [name for name in missing if len(ENTRANTS[name].slowness) == 1]

    def run_and_store(name: str, core: int = 0) -> None:
        run = {"entrant": name, "steps": steps, "seed": seed, "about": about("same_batch")}
        run |= run_once(ENTRANTS[name], steps, seed, core)
        print(run, flush=True)
        with file.open("a") as lines:
            print(json.dumps(run), file=lines)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run_and_store, alone, range(2)))
    for name in missing:
        if name not in alone:
            run_and_store(name)


def table(runs: list[Run]) -> str:
    """Return the means of each entrant, and its speed-up over one machine with the same seeds."""
    rows = []
    for name, entrant in ENTRANTS.items():
        own = [run for run in runs if run["entrant"] == name]
        if not own:
            continue
        single = entrant._replace(slowness=(1,))
        alone = {run["seed"]: run for run in runs if ENTRANTS[run["entrant"]] == single}
        pairs = [(alone[run["seed"]], run) for run in own if run["seed"] in alone]
        ratios = [first["seconds"] / second["seconds"] for first, second in pairs]
        rows.append(
            [
                name,
                f"{fmean(run['seconds'] for run in own):.0f}",
                f"{fmean(ratios):.2f}" if ratios else "",
                f"{fmean(run['step_seconds'] for run in own):.2f}",
                f"{1e3 * fmean(run['gauge'] for run in own):.1f}",
                ", ".join(f"{run['loss']:.3f}" for run in own),
            ]
        )
    return markdown(("", "seconds", "speed-up", "a step: s", "gauge: ms", "loss, by seed"), rows)


TABLES: Tables = {"same_batch": lambda: table(stored(SAVED))}


def main() -> str | None:
    """Measure and print; returns why it cannot."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.same_batch",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--entrants", nargs="+", choices=ENTRANTS, default=list(ENTRANTS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--save", action="store_true", help="needs a clean commit")
    asked = parser.parse_args()
    commit = about("same_batch")["commit"]
    if reason := refusal():
        return reason
    if asked.save and commit.endswith("-dirty"):
        return "commit your changes first, since the results name their commit."
    data_file()  # It makes the folder, and downloads the model before any clock runs.
    file = SAVED if asked.save else ROOT / "build" / "headline" / f"same_batch-{commit}.jsonl"
    try:
        for seed in asked.seeds:
            measure(file, asked.entrants, asked.steps, seed)
    except (ContenderError, TestbedError) as error:
        return f"{error}"
    print(table([run for run in stored(file) if run["steps"] == asked.steps]))
    if asked.save:
        for page, text in outdated(TABLES).items():
            page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    if problem := main():
        sys.exit(f"same_batch: {problem}")
