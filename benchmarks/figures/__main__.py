"""Measures the step times and other costs in the manual's Results, and writes all tables and plots.

    python -m benchmarks.figures                 # needs two idle cores and root
    python -m benchmarks.figures --only steps-2  # one part again
    python -m benchmarks.figures --only          # measures nothing; writes the pages from results/

Runs of loss against steps do not depend on the link or the machine, and have their own command,
``benchmarks.studies``.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time

from benchmarks.calls import comparison as calls
from benchmarks.figures.parts import PARTS
from benchmarks.figures.tables import TABLES
from benchmarks.headline import report as headline
from benchmarks.kinds import report as kinds
from benchmarks.papers import __main__ as papers
from benchmarks.race.saving import ROOT, about
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import outdated


def measure(name: str) -> bool:
    """Run one part in a process of its own; returns whether it has succeeded."""
    words, began = f"benchmarks.{PARTS[name]} --save {name}", time.monotonic()
    print(f"\n== {name}: python -m {words}", flush=True)
    with subprocess.Popen([sys.executable, "-m", *words.split()], cwd=ROOT) as part:
        try:
            failed = part.wait()
        finally:
            part.terminate()  # It takes its hosts down.
    minutes = (time.monotonic() - began) / 60
    print(f"== {name}: {'FAILED' if failed else 'done'} in {minutes:.1f} minutes", flush=True)
    return not failed


def main() -> str | None:
    """Measure, then write; returns why it could not."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.figures",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--only", nargs="*", choices=PARTS, default=list(PARTS), metavar="PART")
    names, began = parser.parse_args().only, time.monotonic()
    if names and (reason := refusal()):
        return f"figures: {reason}"
    if names and about("figures")["commit"].endswith("-dirty"):
        return "figures: commit your changes first, since every result names its commit."
    if failed := [name for name in names if not measure(name)]:
        return f"figures: no page was written. Measure again with --only {' '.join(failed)}"
    headline.plot()
    papers.plot()
    tables = TABLES | headline.TABLES | papers.TABLES | kinds.TABLES | calls.TABLES
    for page, text in outdated(tables).items():
        page.write_text(text, encoding="utf-8")
        print(f"{page.relative_to(ROOT)}: rewritten")
    print(f"figures: {len(names)} parts in {(time.monotonic() - began) / 60:.0f} minutes")
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
