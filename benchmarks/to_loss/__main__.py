"""Seconds to all-reduce's final loss, for our advice and its rivals, in several situations.

    python -m benchmarks.to_loss --situations slowest   # times the steps: 5 minutes, as root
    python -m benchmarks.to_loss --train                # adds missing runs of loss by steps
    python -m benchmarks.to_loss --show                 # prints and draws what is saved

benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from benchmarks.race.__main__ import RESULTS, about
from benchmarks.testbed import NAME, NETWORK, exit_on_sigterm, refusal
from benchmarks.to_loss import report
from benchmarks.to_loss.learning import Rule, Runs
from benchmarks.to_loss.situations import ENTRANTS, SITUATIONS
from benchmarks.to_loss.timing import Timer


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--situations", nargs="+", choices=SITUATIONS, default=list(SITUATIONS))
    add("--only", default="", help="time or train only the entrants with this in their names")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--train", action="store_true", help="about a minute for each missing run")
    mode.add_argument("--show", action="store_true", help="measure nothing")
    add("--seeds", type=int, default=3)
    add("--repeats", type=int, default=3)
    add("--seconds", type=float, default=4, help="of a repeat, at least")
    add("--folder", type=Path, default=RESULTS, help="for times and plots")
    add("--name", default=NAME, help="of the hosts")
    add("--network", type=int, default=NETWORK)
    return parser


def main() -> str | None:
    """Train, or measure and show; returns why it cannot."""
    asked = _parser().parse_args()
    runs = Runs(RESULTS / "to-loss-runs.json", train=asked.train)
    situations = {key: SITUATIONS[key] for key in asked.situations}
    if asked.train:
        for seed in range(asked.seeds):
            for situation in situations.values():
                for name in (name for name in situation.entrants if asked.only in name):
                    runs.needed(Rule.of(ENTRANTS[name], situation.nodes), seed)
        return None
    if not asked.show and (reason := refusal()):
        return f"to_loss: {reason}"
    timer, began = Timer(asked.repeats, asked.seconds, asked.name, asked.network), about("to_loss")
    for key, situation in situations.items():
        path = asked.folder / f"to-loss-{key}.json"
        if not asked.show:
            names = [name for name in situation.entrants[1:] if asked.only in name]
            path.write_text(json.dumps({"about": began, **timer.measure(situation, names)}) + "\n")
        if not path.exists():
            print(f"{situation.title}: not measured.\n")
            continue
        timed = json.loads(path.read_text())
        rows = report.rows(situation, timed, runs, asked.seeds)
        print(report.table(situation, timed, rows), end="\n\n", flush=True)
        if rows[0].needed:
            report.plot(situation, timed, rows, path.with_suffix(".png"))
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
