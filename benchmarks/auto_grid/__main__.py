"""Compares recipe="auto" with every candidate typed by hand, on real ranks and an emulated link.

    python -m benchmarks.auto_grid                     # half an hour on two idle cores
    python -m benchmarks.auto_grid --only real two     # the cells whose names have all these words
    python -m benchmarks.auto_grid --save              # rewrites the table in the manual

The grid has a small and a real-size model, three links, one and two optimizers, and punctual and
late machines. Forward and backward are sleep. The optimizer and the exchange are real.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks.auto_grid.cells import CELLS
from benchmarks.auto_grid.comparison import STEM, TABLES, measure, summary, table
from benchmarks.race.saving import ResultFile
from tools.tables import outdated


def main() -> str | None:
    """Measure and print the tables; return why that is not possible."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.auto_grid",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", default=[], metavar="WORD")
    parser.add_argument("--save", action="store_true", help="store in benchmarks/results")
    given = parser.parse_args()
    cells = [cell for name, cell in CELLS.items() if {*given.only} <= {name, *name.split("-")}]
    if not cells:
        return f"auto_grid: no cell has these words. The cells are: {', '.join(CELLS)}."
    if given.save and len(cells) < len(CELLS):
        return "auto_grid: --save needs all cells."
    file = ResultFile("auto_grid", STEM)
    rows = [*measure(cells)]
    print(f"{table(rows)}\n{summary(rows)}")
    if given.save:
        file.write({"rows": rows})
        for page, text in outdated(TABLES).items():
            page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    sys.exit(main())
