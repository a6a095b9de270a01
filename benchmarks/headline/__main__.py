"""Measures the headline of README: whole runs on two simulated hosts, timed by the wall clock.

    python -m benchmarks.headline                                   # several hours; needs root
    python -m benchmarks.headline --task fine-tuning --seeds 1      # about 40 minutes
    python -m benchmarks.headline --trial "Llama, one machine" batch=8 rate=1e-3

Each run is stored when it ends, and the command goes on with those that are missing. With --save
they are stored in benchmarks/results/headline/runs.jsonl, and README, Results and the picture are
rewritten. Runs of earlier commits in that file count, so delete it to measure anew. A trial has a
seed of its own, and serves to choose a setting. benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from queue import SimpleQueue

from benchmarks.headline import report
from benchmarks.headline.entrants import ALONE, ENTRANTS, SEEDS, TUNING_SEED, Setting, partners_of
from benchmarks.headline.launch import run_once
from benchmarks.headline.runs import ATTEMPTS, append_run, as_json, missing, read_runs
from benchmarks.headline.tasks import FOLDER, TASKS, data_file
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import about
from benchmarks.testbed import TestbedError, exit_on_sigterm, refusal

Planned = tuple[str, Setting]
"""An entrant's name, and the setting with which it is to run."""


def run_and_store(file: Path, seed: int, attempt: int, planned: Planned, core: int = 0) -> None:
    """Make one run, and add it to a file."""
    name, setting = planned
    run = {"entrant": name, "seed": seed, "attempt": attempt, "about": about("headline")}
    result = run_once(setting, seed, core)
    append_run(file, {**run, "setting": as_json(setting), **result})
    print(f"{name}, seed {seed}: {result['seconds']:.0f} s, loss {result['loss']:.3f}", flush=True)


def two_at_a_time(work: Callable[[Planned, int], None], runs: Sequence[Planned]) -> None:
    """Make runs of one machine on a core each, so that they share the computer as two hosts do."""
    free_cores: SimpleQueue[int] = SimpleQueue()
    free_cores.put(0)
    free_cores.put(1)

    def on_free_core(planned: Planned) -> None:
        core = free_cores.get()
        try:
            work(planned, core)
        finally:
            free_cores.put(core)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(on_free_core, runs))


def measure(file: Path, runs: Sequence[Planned], seed: int, attempt: int) -> None:
    """Make some runs; those of one machine come first or last, in turn with seeds and attempts."""
    for _, setting in runs:  # Two runs at a time must not both write these files.
        TASKS[setting.task].model()
        data_file(TASKS[setting.task])
    work = partial(run_and_store, file, seed, attempt)
    alone = [planned for planned in runs if planned[1].way == ALONE]
    alone_first = (seed + attempt) % 2 == 0
    two_at_a_time(work, alone if alone_first else [])
    for planned in runs:
        if planned not in alone:
            work(planned)
    two_at_a_time(work, [] if alone_first else alone)


def measure_missing(file: Path, asked: argparse.Namespace, commit: str) -> None:
    """Make a first attempt with all seeds, and then repeat the pairs whose gauges differ."""
    names = [name for name in asked.entrant if ENTRANTS[name].setting.task in asked.task]
    for attempt in range(1, asked.attempts + 1):
        for seed in asked.seeds:
            due = missing(read_runs(file), names, seed, attempt, commit)
            measure(file, [(name, ENTRANTS[name].setting) for name in due], seed, attempt)


def trial_of(words: Sequence[str]) -> Planned:
    """Return the run that an entrant's name and some words like ``rate=1e-3`` describe."""
    name, *changes = words
    values = {key: json.loads(value) for key, _, value in (one.partition("=") for one in changes)}
    return name, replace(ENTRANTS[name].setting, **values)


def parsed_arguments(words: Sequence[str] | None = None) -> argparse.Namespace:
    """Return the command's arguments, with each trial as a ``Planned``."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.headline",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--task", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--entrant", nargs="+", choices=ENTRANTS, default=ENTRANTS, metavar="NAME")
    parser.add_argument("--seeds", nargs="+", type=int, choices=SEEDS, default=SEEDS)
    parser.add_argument("--attempts", type=int, choices=range(1, ATTEMPTS + 1), default=ATTEMPTS)
    parser.add_argument("--trial", nargs="+", action="append", default=[], help="may be repeated")
    parser.add_argument("--save", action="store_true", help="needs a clean commit")
    asked = parser.parse_args(words)
    for name in asked.entrant:
        if (partners := partners_of(name)) and set(partners).isdisjoint(asked.entrant):
            parser.error(f"{name!r} runs only next to two hosts, so name {partners[0]!r} instead.")
    try:
        asked.trial = [trial_of(trial) for trial in asked.trial]
    except (KeyError, TypeError, ValueError) as error:
        names = "; ".join(ENTRANTS)
        parser.error(f"--trial takes an entrant ({names}) and words like rate=1e-3: {error}")
    return asked


def main() -> str | None:
    """Measure and print; returns why it cannot."""
    asked = parsed_arguments()
    commit = about("headline")["commit"]
    if reason := refusal():
        return reason
    if asked.save and commit.endswith("-dirty"):
        return "commit your changes first, since the results name their commit."
    saved = report.TRIALS if asked.trial else report.RUNS
    file = saved if asked.save else FOLDER / f"{commit}-{saved.name}"
    if earlier := sorted({run["about"]["commit"] for run in read_runs(file)} - {commit}):
        print(f"{file} has runs of {', '.join(earlier)}. Delete it to measure them anew.")
    try:
        if asked.trial:
            measure(file, asked.trial, TUNING_SEED, attempt=1)
        else:
            measure_missing(file, asked, commit)
    except (ContenderError, TestbedError) as error:
        return f"{error}"
    runs = read_runs(file)
    if asked.trial:
        print(report.table_of_trials(runs))
        return None
    print(*(report.table(runs, task) for task in asked.task), sep="\n")
    if asked.save and report.has_headline(runs):
        report.rewrite_pages()
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    if problem := main():
        sys.exit(f"headline: {problem}")
