"""Compares a script that names no method with Horovod, on eighteen kinds of job; needs root.

    python -m benchmarks.kinds                       # an hour on two idle cores
    python -m benchmarks.kinds --kinds clicks lstm   # some of the kinds
    python -m benchmarks.kinds --save                # on a clean commit; rewrites the pages

Each run is stored when it ends, and a stored run is not repeated.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.kinds import report
from benchmarks.kinds.cases import KINDS, SAVED, simulated_cases
from benchmarks.kinds.seconds import timed_cases
from benchmarks.kinds.simulated import simulate
from benchmarks.papers import summary
from benchmarks.papers.cases import read_runs, store_run
from benchmarks.papers.entrants import ENTRANTS
from benchmarks.papers.launch import launch, prepare_runs, save_samples
from benchmarks.race.saving import ROOT, about
from benchmarks.testbed import exit_on_sigterm
from tools.tables import outdated


def simulate_kinds(kinds: Sequence[str], file: Path) -> None:
    """Make the simulated runs of these kinds that the file lacks, the short ones first."""
    save_samples("images")
    stored, facts = read_runs(file), about("kinds")
    missing = [case for kind in kinds for case in simulated_cases(kind) if case not in stored]
    missing.sort(key=lambda case: case.steps)
    with ProcessPoolExecutor() as pool:
        for case, run in zip(missing, pool.map(simulate, missing), strict=True):
            store_run(f"{file}", case, facts, run)


def time_kinds(kinds: Sequence[str], file: Path) -> None:
    """Make the timed runs that the file lacks, by one launch for each library."""
    runs = read_runs(file)
    missing = [case for kind in kinds for case in timed_cases(runs, kind) if case not in runs]
    for is_ours in (False, True):
        if cases := [case for case in missing if ENTRANTS[case.entrant].gossips == is_ours]:
            launch(cases, file, benchmark="kinds", package="kinds")


def options() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.kinds",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=[*KINDS])
    parser.add_argument("--untimed", action="store_true", help="make only the simulated runs")
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--runs", type=Path, default=ROOT / "build" / "kinds.jsonl", help="a file")
    where.add_argument("--save", action="store_true", help="store in benchmarks/results/kinds")
    return parser


def main() -> None:
    """Measure and print the tables."""
    given = options().parse_args()
    file = prepare_runs("kinds", given.runs, SAVED if given.save else None)
    simulate_kinds(given.kinds, file)
    if given.untimed:
        return
    time_kinds(given.kinds, file)
    print(report.kinds_table(read_runs(file), given.kinds))
    print(f"The runs are in {file}; delete its lines to measure again.")
    if given.save and given.kinds == [*KINDS]:
        for page, text in outdated(report.TABLES | summary.TABLES).items():
            page.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    exit_on_sigterm()
    main()
