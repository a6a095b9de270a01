"""Measures what a library's own work adds to a step, where the link is no bottleneck.

    python -m benchmarks.step_cost                        # about 30 minutes; needs root and 20 GB
    python -m benchmarks.step_cost --rows 1 --blocks 3    # the second model only

Two nodes on one host train the models of ``race/thin_models.py``, without sleep. Each run is a job
with one model, since further models in a process slow every library by a few percent. The jobs of a
model take turns, and time one block of steps in each.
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


class Run(NamedTuple):
    """A library of ``programs/step_cost.py``, its options, and whether MPI must use TCP.

    Ours use Crossover-SGD unless the options name another method.
    """

    library: str
    options: Mapping[str, Any] = {}
    tcp: bool = False


OVER_TCP = "Horovod over TCP"
"""The baseline with the transport of ``attach``; on one host, MPI would use shared memory."""

BASELINES = {
    "alone": Run("alone"),
    "DDP": Run("ddp"),
    OVER_TCP: Run("horovod", tcp=True),
    "Horovod": Run("horovod"),
}
OURS = {
    "Crossover": Run("gossip"),
    "PGA": Run("gossip", {"method": "gossip_pga", "period": 6}),
    "GossipGraD": Run("gossip", {"method": "gossipgrad", "payload": "weights"}),
    "blocking": Run("gossip", {"timing": "blocking"}),
    "attach": Run("attach"),
}
ALL = BASELINES | OURS


def measure(row: Row, blocks: int) -> dict[str, Any]:
    """Return the row's title and, for each run, the seconds of a step in each block."""
    entries = []
    model = f"--kind={row.kind}", f"--width={row.width}"
    steps = f"--warm-up={row.warm_up}", f"--blocks={blocks}"
    for name, run in ALL.items():
        words = "--library", run.library, "--options", json.dumps(run.options), *model, *steps
        env = {"GOSSIP_HVD_NODE_SIZE": f"{row.node_size}"}
        if run.tcp:
            env["OMPI_MCA_btl"] = "self,tcp"
        contender = Contender(name, "step_cost", words, env)
        entries.append((Bench(1, 2 * row.node_size, None), contender))
    seconds = [ranks[0]["seconds"] for ranks in in_turns(entries, timeout=3600)]
    return {"title": row.title, **dict(zip(ALL, seconds, strict=True))}


def table(rows: Sequence[Mapping[str, Any]]) -> str:
    """Return milliseconds, and ratios within the same turn; each model has a column."""
    lines = [
        [f"{name}: ms", *(f"{1e3 * median(row[name]):.0f}" for row in rows)]
        for name in ("alone", "Horovod", "DDP", "Crossover", "attach")
    ]
    pairs = [(name, "Horovod") for name in OURS]
    pairs += [("attach", OVER_TCP), ("Crossover", "DDP"), ("attach", "DDP")]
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
    parser.add_argument("--blocks", type=int, default=21, help="turns of each job")
    add_save(parser, "step_cost")
    given = parser.parse_args()
    if reason := refusal():
        return f"step_cost: {reason}"
    found = [measure(ROWS[number], given.blocks) for number in given.rows]
    print(table(found))
    if given.save:
        given.save.write({"rows": found})
    return None


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(main())
