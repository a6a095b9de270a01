"""Trains small models by Horovod and by gossip_hvd, on simulated hosts; needs root.

    python -m benchmarks.papers                      # about two hours on two idle cores
    python -m benchmarks.papers --parts slow_link    # one of the comparisons
    python -m benchmarks.papers --save               # on a clean commit; rewrites the pages
    python -m benchmarks.papers --trial SGP steps=100 megabits=20    # one run with the seed 0

Each whole run is stored when it ends, and a stored run is not repeated.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import get_type_hints

from benchmarks.papers import late_machines, merging_loops, methods, slow_link, summary
from benchmarks.papers.cases import SAVED, Case, read_runs
from benchmarks.papers.entrants import ENTRANTS
from benchmarks.papers.launch import launch, measure, prepare_runs
from benchmarks.race.saving import ROOT
from benchmarks.real_size import comparison as real_size
from benchmarks.testbed import exit_on_sigterm
from tools.tables import Tables, outdated

PARTS = {
    "slow_link": slow_link,
    "merging_loops": merging_loops,
    "late_machines": late_machines,
    "methods": methods,
}

REAL_SIZE = "real_size"
"""A further part, which times steps and not whole runs, and has a file of its own."""

TABLES: Tables = {
    name: table
    for part in (*PARTS.values(), real_size, summary)
    for name, table in part.TABLES.items()
}


def plot() -> None:
    """Draw the picture of the papers' methods, if all their runs are saved."""
    runs = read_runs()
    if runs.keys() >= {*methods.cases()}:
        methods.plot(runs)


def write_pages() -> None:
    """Rewrite the picture, and the tables of README and Results."""
    plot()
    for page, text in outdated(TABLES).items():
        page.write_text(text, encoding="utf-8")


def trial_of(name: str, *settings: str) -> Case:
    """Return the case that an entrant's name and words such as ``steps=100`` describe.

    Raises:
        ValueError: with a text that names what is expected.
    """
    names = {one.replace("`", "").replace('"', ""): one for one in ENTRANTS}
    if name not in names:
        raise ValueError(f"the entrants are {'; '.join(names)}.")
    types = get_type_hints(Case)
    given = dict(setting.partition("=")[::2] for setting in settings)
    if not given.keys() <= {*Case._fields[1:]}:
        raise ValueError(f"the settings are {', '.join(Case._fields[1:])}.")
    values = {setting: types[setting](text) for setting, text in given.items()}
    return Case(names[name], seed=0, steps=100)._replace(**values)


def options() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.papers",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--parts", nargs="+", choices=[*PARTS, REAL_SIZE], default=[*PARTS, REAL_SIZE]
    )
    parser.add_argument(
        "--only", choices=("timed", "untimed"), help="the untimed runs need no idle machine"
    )
    parser.add_argument("--matching", default="", metavar="TEXT", help="a part of entrants' names")
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--runs", type=Path, default=ROOT / "build" / "papers.jsonl", help="a file")
    where.add_argument("--save", action="store_true", help="store in benchmarks/results/papers")
    where.add_argument("--trial", nargs="+", metavar="WORD", help="an entrant, and its settings")
    return parser


def main() -> str | None:
    """Measure and print the tables; return why that is not possible."""
    given = options().parse_args()
    file = prepare_runs("papers", given.runs, SAVED if given.save else None)
    if given.trial:
        try:
            trial = trial_of(*given.trial)
        except ValueError as error:
            return f"papers: --trial: {error}"
        launch([trial], file.with_name("papers-trials.jsonl"))
        return None
    parts = [name for name in given.parts if name in PARTS]
    if given.only or given.matching:
        cases = [case for name in parts for case in PARTS[name].cases()]
        if given.only:
            cases = [case for case in cases if case.is_timed == (given.only == "timed")]
        measure([case for case in cases if given.matching in case.entrant], file)
        return None
    if REAL_SIZE in given.parts:
        print(real_size.run("all-reduce", save=given.save))
    for name in parts:
        measure(PARTS[name].cases(), file)
        print(PARTS[name].report(read_runs(file)))
    print(f"The runs are in {file}; delete its lines to measure again.")
    if given.save:
        write_pages()
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
