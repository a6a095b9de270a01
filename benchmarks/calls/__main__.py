"""Times each call and some small steps, by the host library and by gossip_hvd; needs root.

python -m benchmarks.calls                                   # about an hour on two idle cores
python -m benchmarks.calls --only pytorch --ranks 1 --matching step
python -m benchmarks.calls --save                            # rewrites the table in the manual
"""

from __future__ import annotations

import argparse
import sys

from benchmarks.calls.comparison import INTERFACES, RANKS, STEM, TABLES, measure, table
from benchmarks.race.saving import ResultFile
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import outdated


def main() -> str | None:
    """Measure and print the table; return why that is not possible."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.calls",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=INTERFACES, default=[*INTERFACES])
    parser.add_argument("--ranks", nargs="+", type=int, choices=RANKS, default=[*RANKS])
    parser.add_argument("--matching", default="", help="a regular expression for the rows' names")
    parser.add_argument("--launches", type=int, default=3)
    parser.add_argument("--save", action="store_true", help="store in benchmarks/results")
    given = parser.parse_args()
    if reason := refusal():
        return f"calls: {reason}"
    if given.save and (given.matching or (given.only, given.ranks) != ([*INTERFACES], [*RANKS])):
        return "calls: --save needs all rows."
    file = ResultFile("calls", STEM)
    rows = [
        row
        for interface in given.only
        for ranks in given.ranks
        for row in measure(interface, ranks, given.launches, given.matching)
    ]
    print(table(rows))
    if given.save:
        file.write({"rows": rows})
        for page, text in outdated(TABLES).items():
            page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
