"""Times machines that meet by address on rough links, for the table in Results.

python -m benchmarks.rough                                   # all rows; needs root
python -m benchmarks.rough --rows latency --options sparse   # replaces this row only
python -m benchmarks.rough --repeats 1 --steps 2             # a trial; it writes nothing
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import groupby

from benchmarks.race.saving import about
from benchmarks.rough import report
from benchmarks.rough.hosts import hosts_for
from benchmarks.rough.rows import GROUPS, OPTIONS, Job, Row, all_rows
from benchmarks.testbed import TestbedError, exit_on_sigterm, refusal

REPEATS, COMPUTE = 3, 0.5

Pairs = list[tuple[float, float]]


def side_by_side(rows: Sequence[Row]) -> list[Job]:
    """Return the jobs of rows that have one reference; they run at the same time."""
    return [rows[0].reference, *(row.job for row in rows)]


def measure(rows: Sequence[Row], asked: argparse.Namespace) -> Iterator[tuple[Row, Pairs]]:
    """Measure rows that need the same hosts; yield each with its figures in every repeat."""
    comparisons = [list(same) for _, same in groupby(rows, lambda row: row.reference)]
    with ExitStack() as stack:
        first = side_by_side(comparisons[0])
        places = [stack.enter_context(hosts_for(job, place)) for place, job in enumerate(first)]
        for hosts in places:
            hosts.answers()  # All have imported PyTorch.
        for comparison in comparisons:
            # A process has only one peak of memory, and a link halves once.
            repeats = 1 if comparison[0].figure in ("memory", "waiting") else asked.repeats
            jobs = side_by_side(comparison)
            for hosts, job in zip(places, jobs, strict=True):
                hosts.start(job, repeats, asked.compute, asked.steps)
            for hosts, job in reversed([*zip(places, jobs, strict=True)]):  # A reference is slower.
                hosts.end_warm_up(job)
            reference, *others = (
                [
                    report.figure_of(comparison[0], job, machines, asked.compute)
                    for machines in zip(*hosts.answers(), strict=True)
                ]
                for hosts, job in zip(places, jobs, strict=True)
            )
            for row, figures in zip(comparison, others, strict=True):
                yield row, list(zip(figures, reference, strict=True))


def main() -> str | None:
    """Measure the chosen rows, print their table and save it; return why it could not."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rough", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--rows", nargs="+", choices=GROUPS, default=GROUPS, help="(all)")
    parser.add_argument("--options", nargs="+", choices=OPTIONS, default=OPTIONS, help="(all)")
    parser.add_argument("--repeats", type=int, default=REPEATS, help=f"of each job ({REPEATS})")
    parser.add_argument("--steps", type=int, help="timed steps; by default those of each row")
    parser.add_argument("--compute", type=float, default=COMPUTE, help=f"seconds ({COMPUTE})")
    asked, began, run = parser.parse_args(), time.monotonic(), about("rough")
    if min(asked.repeats, 1 if asked.steps is None else asked.steps, asked.compute) <= 0:
        parser.error("--repeats, --steps and --compute must be positive")
    rows = [
        row for row in all_rows() if row.group in asked.rows and row.job.option in asked.options
    ]
    if not rows:
        parser.error("none of these --rows has one of these --options")
    if reason := refusal():
        return f"rough: {reason}"
    is_trial = asked.repeats < REPEATS or asked.steps is not None or asked.compute != COMPUTE
    measured = {}
    try:
        for _, alike in groupby(rows, lambda row: (row.group, len(row.job.speeds))):
            for row, pairs in measure(list(alike), asked):
                measured[row.key] = {"about": run, "pairs": pairs}
                print(f"{time.monotonic() - began:4.0f} s  {row.key}", file=sys.stderr)
                if not is_trial:
                    report.save(measured)
    except TestbedError as error:
        return f"rough: {error}"
    print(report.table(measured))
    print("A trial writes nothing." if is_trial else "Results has these rows now.")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
