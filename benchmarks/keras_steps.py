"""Times a step of Keras's ``fit`` with Horovod and with our default, in float32; needs root.

    python -m benchmarks.keras_steps [--only loopback two four]

The model has ResNet-50's 161 tensors. Both libraries are started at once, and take turns while the
other is stopped. On limited links Horovod has the settings of Open MPI that suit it best.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

from benchmarks.curve.report import ms, ratio
from benchmarks.race.contenders import TUNED, Contender
from benchmarks.race.launch import Bench
from benchmarks.race.saving import add_save
from benchmarks.race.turns import in_turns
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import markdown

LIBRARIES = "horovod", "gossip_hvd"


class Row(NamedTuple):
    """A link (0 for loopback), the model's width, backward's sleep, and ``global_clipnorm``."""

    megabits: int
    width: int = 16
    sleep: float = 0.3
    clipnorm: float | None = None


LAUNCHES = {
    "loopback": (Bench(1, 2, None, steps=60), [Row(0, 2, 0.0), Row(0, 16, 0.0)]),
    "two": (Bench(2, 1, None, steps=6), [Row(300), Row(300, clipnorm=1.0)]),
    "four": (Bench(4, 1, None, steps=6), [Row(300), Row(150)]),
}


def measure(bench: Bench, rows: list[Row], repeats: int) -> Iterator[dict[str, Any]]:
    """Run both libraries; yield each row with the slowest rank's figures in every repeat."""
    words = "--repeats", f"{repeats}", "--rows", json.dumps([row._asdict() for row in rows])
    environments = TUNED if bench.hosts > 1 else {}, {"GOSSIP_HVD_NODE_SIZE": "1"}
    contenders = [
        Contender(name, "keras_steps", ("--library", name, *words), environment)
        for name, environment in zip(LIBRARIES, environments, strict=True)
    ]
    jobs = in_turns([(bench, contender) for contender in contenders], timeout=1800)
    for place, row in enumerate(rows):
        found = {"nodes": bench.hosts * bench.ranks, **row._asdict()}
        for name, ranks in zip(LIBRARIES, jobs, strict=True):
            results = [rank["results"][place] for rank in ranks]
            turns = zip(*(result["blocks"] for result in results), strict=True)
            found[name] = [max(turn, key=lambda block: block["step"]) for turn in turns]
            found["nbytes"] = results[0]["nbytes"]
        yield found


def table(rows: Iterable[dict[str, Any]], figure: str = "step") -> str:
    """Return the milliseconds of a step, or with ``"cpu"`` its processor time."""
    head = ["nodes", "MB", "Mbit/s", "sleep", "clipping", "Horovod", "our default", "÷ Horovod"]
    lines = []
    for row in rows:
        theirs, ours = ([block[figure] for block in row[name]] for name in LIBRARIES)
        job = f"{row['nodes']}", f"{row['nbytes'] / 1e6:.1f}", f"{row['megabits'] or 'loopback'}"
        step = f"{1e3 * row['sleep']:.0f}", "global" if row["clipnorm"] else "none"
        lines.append([*job, *step, ms(theirs, 1), ms(ours, 1), ratio(ours, theirs)])
    return markdown(head, lines)


def main() -> str | None:
    """Measure; returns why it could not."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.keras_steps", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=LAUNCHES, default=list(LAUNCHES))
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--steps", type=int, help="of each repeat")
    add_save(parser, "keras_steps")
    given = parser.parse_args()
    if reason := refusal():
        return reason
    found: list[dict[str, Any]] = []
    for name in given.only:
        bench, rows = LAUNCHES[name]
        found += measure(replace(bench, steps=given.steps or bench.steps), rows, given.repeats)
    print(f"Milliseconds a step:\n{table(found)}\nIn processor time:\n{table(found, 'cpu')}")
    if given.save:
        given.save.write({"rows": found})
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
