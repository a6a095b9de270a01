"""Measures what a library's own work adds to a step, where the link is no bottleneck.

    python -m benchmarks.step_cost                        # about 20 minutes; needs root
    python -m benchmarks.step_cost --rows 1 --blocks 3    # the second model only

Two nodes on one host train the models of ``race/thin_models.py``, without sleep. All libraries are
started at once, and take turns. In each turn a run times one block of steps.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from benchmarks.race.contenders import Contender
from benchmarks.race.launch import Bench
from benchmarks.race.saving import add_save
from benchmarks.race.turns import in_turns
from benchmarks.testbed import exit_on_sigterm, refusal
from tools.tables import markdown


class Row(NamedTuple):
    """A model, the steps before it is timed, and the ranks of a node."""

    title: str
    kind: str
    width: int
    warm_up: int
    node_size: int = 1


ROWS = (
    Row("ResNet, 0.1 MB", "resnet", 2, 48),
    Row("ResNet, 5.9 MB", "resnet", 16, 48),
    Row("ResNet, 94 MB", "resnet", 64, 12),
    Row("BERT, 2.8 MB", "bert", 64, 48),
    Row("ResNet, 5.9 MB, two ranks a node", "resnet", 16, 48, 2),
)

OVER_TCP = "Horovod over TCP"
"""The baseline with the transport of ``attach``; on one host, MPI would use shared memory."""

RUNS: dict[str, dict[str, dict[str, Any]]] = {
    "bare": {"bare swap": {}, "bare default": {"predicts": True}},
    "bare_ddp-tcp": {"bare attach": {"predicts": True}},
    "horovod": {"Horovod": {}},
    "horovod-tcp": {OVER_TCP: {}},
    "gossip": {
        "default": {},
        "PGA": {"method": "gossip_pga", "period": 6},
        "GossipGraD": {"method": "gossipgrad", "payload": "weights"},
        "blocking": {"timing": "blocking"},
    },
    "torch": {"alone": {}, "DDP": {}},
    "attach": {"attach": {}},
}
"""For the job of each library, the options of its runs."""


def measure(rows: Sequence[Row], blocks: int) -> list[dict[str, Any]]:
    """Return the seconds of a step in each block of each run, for rows of one node size."""
    size = rows[0].node_size
    models = json.dumps([(row.kind, row.width, row.warm_up) for row in rows])
    entries = []
    for job, runs in RUNS.items():
        library, _, transport = job.partition("-")
        words = "--library", library, "--runs", json.dumps(runs), "--models", models
        env = {"GOSSIP_HVD_NODE_SIZE": f"{size}"}
        if transport:
            env["OMPI_MCA_btl"] = f"self,{transport}"
        contender = Contender(job, "step_cost", (*words, "--blocks", f"{blocks}"), env)
        entries.append((Bench(1, 2 * size, None), contender))
    found: list[dict[str, Any]] = [{"title": row.title} for row in rows]
    for ranks in in_turns(entries, timeout=3600):
        for row, seconds in zip(found, ranks[0]["results"], strict=True):
            row.update(seconds)
    return found


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return milliseconds, and ratios within the same turn; each model has a column."""
    lines = [
        [f"{name}: ms", *(f"{1e3 * median(row[name]):.0f}" for row in rows)]
        for name in ("alone", "Horovod", "DDP", "default", "attach")
    ]
    pairs = [(name, "Horovod") for name in (*RUNS["gossip"], "attach")]
    pairs += [("attach", OVER_TCP), ("default", "DDP"), ("attach", "DDP")]
    pairs += [(name, "Horovod") for name in (*RUNS["bare"], *RUNS["bare_ddp-tcp"])]
    for name, baseline in pairs:
        lines.append([f"{name} ÷ {baseline}", *(_ratio(row[name], row[baseline]) for row in rows)])
    return markdown(["", *(row["title"] for row in rows)], lines)


def _ratio(seconds: Sequence[float], baseline: Sequence[float]) -> str:
    """Return the median of the paired ratios ± half their interquartile range."""
    low, middle, high = np.percentile(np.divide(seconds, baseline), [25, 50, 75])
    return f"{middle:.2f} ±{(high - low) / 2:.2f}"


def main() -> str | None:
    """Measure and print the table; return why that is not possible."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.step_cost",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    numbers = range(len(ROWS))
    parser.add_argument("--rows", type=int, nargs="+", choices=numbers, default=numbers)
    parser.add_argument("--blocks", type=int, default=21, help="turns of each library")
    add_save(parser, "step_cost")
    given = parser.parse_args()
    if reason := refusal():
        return f"step_cost: {reason}"
    rows, found = [ROWS[number] for number in given.rows], []
    for size in sorted({row.node_size for row in rows}):
        found += measure([row for row in rows if row.node_size == size], given.blocks)
    print(table(found))
    if given.save:
        given.save.write({"rows": found})
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
