"""Compares method="auto" with Horovod on twelve kinds of job, on simulated hosts; needs root.

    python -m benchmarks.kinds                       # needs two idle cores
    python -m benchmarks.kinds --kinds clicks lstm   # some of the kinds
    python -m benchmarks.kinds --save                # on a clean commit; rewrites the pages

Each run is stored when it ends, and a stored run is not repeated.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.kinds import report
from benchmarks.kinds.cases import KINDS, SAVED, cases, is_missing
from benchmarks.papers import summary
from benchmarks.papers.cases import Case, read_runs
from benchmarks.papers.entrants import AUTO_METHOD, ENTRANTS
from benchmarks.papers.launch import launch, prepare_runs
from benchmarks.race.saving import ROOT
from benchmarks.testbed import exit_on_sigterm
from tools.tables import Tables, outdated

LAUNCHES = (False, False), (False, True), (True, True), (True, False)
"""Whether a launch is ours, and whether it is timed. The last needs the runs of the others."""


def _is_for_slow_link(case: Case) -> bool:
    return case.is_timed or case.entrant != AUTO_METHOD


def measure_kinds(kinds: Sequence[str], file: Path, *, slow_only: bool = False) -> None:
    """Make the runs of these kinds that the file lacks."""
    wanted = [case for kind in kinds for case in cases(kind)]
    if slow_only:
        wanted = [*filter(_is_for_slow_link, wanted)]
    for is_ours, is_timed in LAUNCHES:
        runs = read_runs(file)
        missing = [
            case
            for case in wanted
            if (ENTRANTS[case.entrant].gossips, case.is_timed) == (is_ours, is_timed)
            if is_missing(runs, case)
        ]
        if missing:
            launch(missing, file, benchmark="kinds", package="kinds")


def write_pages() -> None:
    """Rewrite the tables whose runs are all saved."""
    runs = read_runs(SAVED)
    tables: Tables = {}
    missing = [case for kind in KINDS for case in cases(kind) if is_missing(runs, case)]
    if not missing:
        tables |= report.TABLES
    elif not any(map(_is_for_slow_link, missing)):
        tables["kinds_slow"] = report.TABLES["kinds_slow"]
    if tables:  # README's table has the worst kind.
        tables |= summary.TABLES
    for page, text in outdated(tables).items():
        page.write_text(text, encoding="utf-8")


def options() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.kinds",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=[*KINDS])
    parser.add_argument("--slow-only", action="store_true", help="leave out the fast link's table")
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--runs", type=Path, default=ROOT / "build" / "kinds.jsonl", help="a file")
    where.add_argument("--save", action="store_true", help="store in benchmarks/results/kinds")
    return parser


def main() -> None:
    """Measure and print the tables."""
    given = options().parse_args()
    file = prepare_runs("kinds", given.runs, SAVED if given.save else None)
    measure_kinds(given.kinds, file, slow_only=given.slow_only)
    if not given.slow_only:
        print(report.fast_table(read_runs(file), given.kinds))
    print(report.slow_table(read_runs(file), given.kinds))
    print(f"The runs are in {file}; delete its lines to measure again.")
    if given.save:
        write_pages()


if __name__ == "__main__":
    exit_on_sigterm()
    main()
