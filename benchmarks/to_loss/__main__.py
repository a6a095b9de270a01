"""Seconds to all-reduce's final loss, for our advice and its rivals, in several situations.

    python -m benchmarks.to_loss --situations slow      # times the steps: 7 minutes, as root
    python -m benchmarks.to_loss --train                # adds missing runs of loss by steps

benchmarks/README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import sys

from benchmarks.race.saving import add_save
from benchmarks.testbed import NAME, NETWORK, exit_on_sigterm, refusal
from benchmarks.to_loss import report
from benchmarks.to_loss.learning import SEEDS, Rule, Runs
from benchmarks.to_loss.situations import ENTRANTS, SITUATIONS
from benchmarks.to_loss.timing import Timer


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--situations", nargs="+", choices=SITUATIONS, default=list(SITUATIONS))
    add("--only", default="", help="time or train only the entrants with this in their names")
    add("--train", action="store_true", help="about two minutes for each missing run")
    add("--repeats", type=int, default=3)
    add("--seconds", type=float, default=4, help="of a repeat, at least")
    add_save(parser, "to_loss")
    add("--name", default=NAME, help="of the hosts")
    add("--network", type=int, default=NETWORK)
    return parser


def main() -> str | None:
    """Train, or measure and print; returns why it cannot."""
    asked = _parser().parse_args()
    runs = Runs(train=asked.train)
    situations = {key: SITUATIONS[key] for key in asked.situations}
    if asked.train:
        for seed in range(SEEDS):
            for situation in situations.values():
                for name in (name for name in situation.entrants if asked.only in name):
                    runs.needed(Rule.of(ENTRANTS[name], situation.nodes), seed)
        return None
    if reason := refusal():
        return f"to_loss: {reason}"
    timer = Timer(asked.repeats, asked.seconds, asked.name, asked.network)
    timed = {}
    for key, situation in situations.items():
        names = [name for name in situation.entrants[1:] if asked.only in name]
        timed[key] = timer.measure(situation, names)
        print(f"{key}: {json.dumps(timed[key])}", flush=True)
        if asked.save:
            asked.save.write(timed[key], f"-{key}")
    print(report.table(timed, runs))
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
