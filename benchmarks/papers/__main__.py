"""Trains a small ResNet by Horovod and by the papers' methods, on simulated hosts; needs root.

    python -m benchmarks.papers           # about two hours on two idle cores
    python -m benchmarks.papers --save    # on a clean commit; rewrites README and Results
    python -m benchmarks.papers --seeds 0 --steps 100 --entrants Horovod SGP

Each run is stored when it ends, and a stored run is not repeated.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.papers import report
from benchmarks.papers.entrants import ARRAYS, BATCH, DATA, ENTRANTS, EPOCHS, MEGABITS, RANKS, SEEDS
from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import environment_of, horovodrun
from benchmarks.race.saving import ROOT, about
from benchmarks.testbed import Testbed, exit_on_sigterm, refusal
from gossip_hvd.analysis.simulation.problems.fashion import fashion_samples
from tools.tables import outdated

MTU = 9_000
"""Jumbo frames, as on many clusters. Emulating a link takes processor time for every packet."""

BURST = 10_000
"""The bytes that an idle link lets pass at once: one packet, and far fewer than the model has."""


def save_samples() -> None:
    """Write the data to files that all ranks map, so that they share one copy in memory."""
    DATA.mkdir(parents=True, exist_ok=True)
    samples = fashion_samples()
    for name in ARRAYS:
        np.save(DATA / name, getattr(samples, name))


def launch(names: list[str], file: Path, settings: dict[str, Any]) -> None:
    """Train entrants of one library and one number of hosts, one after the other in one job."""
    entrant = ENTRANTS[names[0]]
    contender = Contender(names[0], "papers", env={} if entrant.baseline else TUNED)
    task = {"names": names, "file": f"{file}", **settings, "about": about("papers")}
    program = [sys.executable, "-m", "benchmarks.papers.program", json.dumps(task)]
    rate = f"{settings['megabits']}mbit"
    link: dict[str, Any] = {"burst": BURST, "mtu": MTU, "congestion": "cubic"}
    with Testbed(entrant.hosts, rate, name="papers", network=62, **link) as bed:
        command = [*horovodrun(bed, RANKS // entrant.hosts), *program]
        bed.run(command, env=environment_of(contender, bed), cwd=ROOT, check=True)


def measure(names: list[str], file: Path, **settings: Any) -> list[report.Run]:
    """Return the runs of these entrants with these settings; make those that the file lacks."""

    def stored() -> dict[str, report.Run]:
        runs = report.read_runs(file)
        return {run["entrant"]: run for run in runs if settings.items() <= run.items()}

    jobs = defaultdict(list)
    for name in names:
        if name not in stored():
            jobs[ENTRANTS[name].hosts, ENTRANTS[name].library].append(name)
    for job in jobs.values():
        launch(job, file, settings)
    return [stored()[name] for name in names]


def options() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.papers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--entrants", nargs="+", choices=ENTRANTS, default=[*ENTRANTS])
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--steps", type=int, default=EPOCHS * (60_000 // (RANKS * BATCH)))
    parser.add_argument("--megabits", type=int, default=MEGABITS, help="of each host's link")
    parser.add_argument("--runs", type=Path, default=ROOT / "build" / "papers.jsonl", help="a file")
    parser.add_argument("--save", action="store_true", help="store in benchmarks/results/papers")
    return parser


def main() -> str | None:
    """Measure and print the table; return why that is not possible."""
    given = options().parse_args()
    if reason := refusal():
        return f"papers: {reason}"
    if given.save and given != options().parse_args(["--save"]):
        return "papers: --save takes no other option, since the published settings are fixed."
    if given.save and about("papers")["commit"].endswith("-dirty"):
        return "papers: commit your changes first, since every run names its commit."
    file = report.SAVED if given.save else given.runs.resolve()
    file.parent.mkdir(parents=True, exist_ok=True)
    save_samples()
    runs = []
    for seed in given.seeds:
        runs += measure(given.entrants, file, seed=seed, steps=given.steps, megabits=given.megabits)
    print(f"{report.table(runs)}\nThe runs are in {file}; delete it to measure again.")
    if given.save:
        report.plot()
        for page, text in outdated(report.TABLES).items():
            page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
