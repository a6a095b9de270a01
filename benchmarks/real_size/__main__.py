"""Times a step with ResNet-50's weights, by Horovod and by gossip_hvd; needs root.

    python -m benchmarks.real_size                   # the all-reduces; 20 minutes, 14 GB
    python -m benchmarks.real_size --only two-10     # one row
    python -m benchmarks.real_size --save            # rewrites the tables in the manual
    python -m benchmarks.real_size gossip            # Crossover-SGD against Horovod in fp16
    python -m benchmarks.real_size bits              # the normalized all-reduces against 4 bits
    python -m benchmarks.real_size drift             # what drift_correction adds
    python -m benchmarks.real_size overlap           # delayed gossip against no exchange

Forward and backward are sleep, as on the host of a GPU. The optimizer and the exchange are real.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks.real_size.comparison import COMPARISONS, REPEATS, STEMS, TABLES, run
from benchmarks.real_size.rows import EVERY_ROW
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import outdated


def main() -> str | None:
    """Measure and print the tables; return why that is not possible."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.real_size",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("comparison", nargs="?", choices=COMPARISONS, default="all-reduce")
    parser.add_argument("--only", nargs="+", choices=EVERY_ROW)
    parser.add_argument("--repeats", type=int, default=REPEATS)
    parser.add_argument("--width", type=int, default=64, help="a smaller model, for a trial")
    parser.add_argument("--save", action="store_true", help="store in benchmarks/results")
    given = parser.parse_args()
    rows, _ = COMPARISONS[given.comparison]
    if not {*(given.only or ())} <= {*rows}:
        return f"real_size: the rows are {', '.join(rows)}; other comparisons have others."
    if reason := refusal():
        return f"real_size: {reason}"
    if given.save and (given.width != 64 or given.comparison not in STEMS):
        return "real_size: --save needs the whole model, and the comparison all-reduce or overlap."
    settings = {"names": given.only, "repeats": given.repeats, "width": given.width}
    print(run(given.comparison, save=given.save, **settings))
    for page, text in outdated(TABLES).items() if given.save else ():
        page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
