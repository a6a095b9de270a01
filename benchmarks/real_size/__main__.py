"""Times a step with ResNet-50's weights, by Horovod in fp16 and by gossip_hvd; needs root.

    python -m benchmarks.real_size                   # ten minutes on two idle cores; 14 GB
    python -m benchmarks.real_size --only gigabit    # one row
    python -m benchmarks.real_size --save            # rewrites the table in the manual
    python -m benchmarks.real_size --all-reduce      # the exact and the quantized all-reduce
    python -m benchmarks.real_size --bits            # the normalized all-reduces against 4 bits
    python -m benchmarks.real_size --drift           # what drift_correction adds

Forward and backward are sleep, as on the host of a GPU. The optimizer and the exchange are real.
"""

from __future__ import annotations

import argparse
import sys
from functools import partial

from benchmarks.real_size.comparison import (
    ALL_REDUCE_STEM,
    BITS_STEM,
    DRIFT_STEM,
    REPEATS,
    TABLES,
    run,
    run_further,
)
from benchmarks.real_size.rows import ALL_REDUCE_ROWS, BITS_ROWS, DRIFT_ROWS, EVERY_ROW, ROWS
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import outdated


def main() -> str | None:
    """Measure and print the tables; return why that is not possible."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.real_size",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="+", choices=EVERY_ROW)
    others = parser.add_mutually_exclusive_group()
    others.add_argument("--all-reduce", action="store_true", help="its rows, in place of gossip's")
    others.add_argument("--bits", action="store_true", help="normalized 4 bits, and five levels")
    others.add_argument("--drift", action="store_true", help="with and without drift_correction")
    parser.add_argument("--repeats", type=int, default=REPEATS)
    parser.add_argument("--width", type=int, default=64, help="a smaller model, for a trial")
    parser.add_argument("--save", action="store_true", help="store in benchmarks/results")
    given = parser.parse_args()
    rows, measure = ROWS, partial(run)
    if given.all_reduce:
        rows, measure = ALL_REDUCE_ROWS, partial(run_further, ALL_REDUCE_STEM)
    if given.bits:
        rows, measure = BITS_ROWS, partial(run_further, BITS_STEM)
    if given.drift:
        rows, measure = DRIFT_ROWS, partial(run_further, DRIFT_STEM)
    names = given.only or [*rows]
    if not {*names} <= {*rows}:
        return f"real_size: the rows are {', '.join(rows)}; other tables have others."
    if reason := refusal():
        return f"real_size: {reason}"
    if given.save and (given.width != 64 or not (given.all_reduce or {*names} == {*rows})):
        return "real_size: --save needs the whole model, and for gossip all rows."
    print(measure(save=given.save, names=names, repeats=given.repeats, width=given.width))
    for page, text in outdated(TABLES).items() if given.save else ():
        page.write_text(text, encoding="utf-8")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
