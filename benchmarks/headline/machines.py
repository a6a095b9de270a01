"""Counts the steps that the sparse recipe needs on more machines than there are cores.

    python -m benchmarks.headline.machines [TASK]    # simulates the missing runs: 20 minutes

Each machine keeps the batch and the learning rate that were chosen for two. The headline multiplies
these steps by the step that it has measured on two hosts.
"""

from __future__ import annotations

import json
import sys
from dataclasses import replace

from benchmarks.headline.entrants import HOSTS, OURS, SEEDS
from benchmarks.headline.tasks import TASKS, check_steps
from benchmarks.headline.tuning import FILE as TUNING
from benchmarks.headline.tuning import chosen, updated

FILE = TUNING.with_name("machines.json")

COUNTS = HOSTS, 4, 8, 16

LENGTHS = {"scratch": (1.0, 0.65, 0.65, 0.6), "fine-tuning": (1.0, 0.65, 0.5, 0.42)}
"""For each count of machines, the planned steps as a part of those on two; they are guesses."""


def main() -> None:
    """Simulate one run, with the headline's first seed, for each task and number of machines."""
    from benchmarks.headline.simulation import simulated_run

    for task in sys.argv[1:] or TASKS:
        for machines, length in zip(COUNTS, LENGTHS[task], strict=True):
            two = chosen(task, OURS)
            setting = replace(two, steps=round(length * two.steps))
            if FILE.exists() and f"{machines}" in json.loads(FILE.read_text()).get(task, {}):
                continue
            checks = simulated_run(setting, machines, SEEDS[0], check_steps(setting.steps))
            with updated(FILE) as saved:
                saved.setdefault(task, {})[f"{machines}"] = {"batch": two.batch, "checks": checks}
            print(f"{task}, {machines} machines: {checks[-1]}", flush=True)


if __name__ == "__main__":
    main()
