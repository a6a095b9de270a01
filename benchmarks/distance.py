"""Seconds to a test loss for the text model on four hosts with 200 Mbit/s and 60 ms between them.

    python -m benchmarks.distance    # five minutes a seed; needs root (see benchmarks/testbed)

All contenders train on the same batches with the same learning rate, and really compute. The target
of a seed is the lowest loss that all of them reach with it.
"""

from __future__ import annotations

import argparse
import json
from statistics import fmean

from benchmarks.race.__main__ import RESULTS, about
from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench, launch
from benchmarks.testbed import Testbed, exit_on_sigterm

HOSTS, RATE, ROUND_TRIP = 4, "200mbit", 60.0

CONTENDERS = {
    "Horovod fp16": ("--compression", "fp16"),
    "DDP, PowerSGD of rank 4": ("--powersgd",),
    "default": (),
    "delayed, int8": ("--options", json.dumps({"timing": "delayed", "wire_dtype": "int8"})),
    'recipe="accurate"': ("--options", json.dumps({"recipe": "accurate"})),
}

Run = dict[str, list[float]]


def trained(name: str, steps: int, seeds: int) -> list[Run]:
    """For each seed the test losses, and the seconds of training before each."""
    arguments = (*CONTENDERS[name], "--every", "10", "--seed", *map(str, range(seeds)))
    with Testbed(HOSTS, RATE, round_trip=ROUND_TRIP) as bed:
        bench, contender = Bench(HOSTS, 1, steps=steps), Contender(name, name, "text", arguments)
        return list(launch(bed, bench, contender, timeout=120 + 5 * steps * seeds)[0]["runs"])


def seconds_to(target: float, run: Run) -> float:
    """When the loss has first reached the target."""
    return next(t for t, loss in zip(run["seconds"], run["losses"], strict=True) if loss <= target)


def main() -> None:
    """Measure, save and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--seeds", type=int, default=1)
    asked = parser.parse_args()
    found = {name: trained(name, asked.steps, asked.seeds) for name in CONTENDERS}
    (RESULTS / "distance.json").write_text(json.dumps({"about": about("distance"), **found}) + "\n")
    by_seed = zip(*found.values(), strict=True)
    targets = [max(min(run["losses"]) for run in runs) for runs in by_seed]
    print(f"| | seconds to a loss of {fmean(targets):.3f} | last loss | seconds a step |")
    print("|---|--:|--:|--:|")
    for name, runs in found.items():
        last, whole = (fmean(run[key][-1] for run in runs) for key in ("losses", "seconds"))
        needed = fmean(map(seconds_to, targets, runs))
        print(f"| {name} | {needed:.1f} | {last:.3f} | {whole / asked.steps:.3f} |")


if __name__ == "__main__":
    exit_on_sigterm()
    main()
