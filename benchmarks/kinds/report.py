"""The study's tables, from its stored runs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

import numpy as np

from benchmarks.kinds.cases import (
    GOSSIP,
    HOROVOD,
    KINDS,
    LIMITS,
    LONG,
    NODES,
    ON_OTHER_NODES,
    OTHER_NODES,
    SAVED,
    SHORTER,
    by_seed,
    stored_kinds,
)
from benchmarks.kinds.seconds import choices_by_step, speed_up
from benchmarks.papers.cases import Runs, finals, read_runs
from benchmarks.papers.entrants import DEFAULT
from benchmarks.studies.claims import Interval
from tools.tables import Tables, markdown

IN_WORDS = {
    "allreduce": "no quantization",
    "bf16": "bfloat16",
    "accurate": "7 bits",
    "accurate-4": "4 bits",
    "normalized-4": "4 bits, normalized",
    "five-levels": "five levels",
}

LOSSES = [f"{who}, {steps:,} steps" for who in ("default", GOSSIP) for steps in LIMITS]


def loss_gap(runs: Runs, entrant: str, kind: str, steps: int, nodes: int = NODES) -> Interval:
    """Return the paired difference from Horovod's loss, in per cent of it."""
    ours, theirs = (
        finals(runs, by_seed(one, kind, steps, nodes, entrant), "loss")
        for one in (entrant, HOROVOD)
    )
    return Interval.of(list(100 * (ours - theirs) / theirs.mean()))


def loss_cells(runs: Runs, kind: str, nodes: int = NODES) -> list[str]:
    """Return the cells below ``LOSSES``; those whose mean is above the limit are bold."""
    cells = []
    for entrant, steps in ((entrant, steps) for entrant in (DEFAULT, GOSSIP) for steps in LIMITS):
        if by_seed(entrant, kind, steps, nodes)[0] not in runs:
            cells.append("")
            continue
        gap = loss_gap(runs, entrant, kind, steps, nodes)
        text = gap.text(1).replace("-", "−") if math.isfinite(gap.mean) else "diverges"
        cells.append(text if gap.mean <= LIMITS[steps] else f"**{text}**")
    return cells


def usual_choice(runs: Runs, kind: str) -> str:
    """Return the all-reduce that most steps of the long runs have."""
    every = [one for case in by_seed(DEFAULT, kind, LONG) for one in choices_by_step(runs[case])]
    usual = max(IN_WORDS, key=every.count)
    return f"{IN_WORDS[usual]}, {every.count(usual) / len(every):.0%}".replace("%", " %")


def kinds_table(runs: Runs, kinds: Sequence[str]) -> str:
    """Return the losses on ``NODES``, and the speed-ups of long runs on the slow link."""
    rows = [
        [
            KINDS[kind].title,
            *loss_cells(runs, kind),
            usual_choice(runs, kind),
            f"{speed_up(runs, kind):.2f}",
        ]
        for kind in kinds
    ]
    head = ["loss, % above Horovod's", *LOSSES, "most steps of the default", "its speed-up"]
    return markdown(head, rows)


def nodes_table(runs: Runs) -> str:
    """Return the losses on the other numbers of nodes."""
    rows = [
        [KINDS[kind].title, f"{nodes}", *loss_cells(runs, kind, nodes)]
        for nodes in OTHER_NODES
        for kind in ON_OTHER_NODES
    ]
    return markdown(["loss, % above Horovod's", "nodes", *LOSSES], rows)


def gossip_steps(runs: Runs, kind: str, nodes: int) -> float:
    """Return the multiple of Horovod's steps that gossip needs for the loss of a long run.

    The loss is taken to fall as a power of the steps. NaN if Horovod's no longer falls.
    """
    gossip, long, shorter = (
        np.log(finals(runs, by_seed(entrant, kind, steps, nodes, GOSSIP), "loss")).mean()
        for entrant, steps in ((GOSSIP, LONG), (HOROVOD, LONG), (HOROVOD, SHORTER))
    )
    if shorter <= long:
        return math.nan
    return float((LONG / SHORTER) ** ((gossip - long) / (shorter - long)))


def steps_table(runs: Runs) -> str:
    """Return gossip's further steps in long runs, by the number of nodes."""
    rows = []
    for nodes in sorted((NODES, *OTHER_NODES)):
        kinds = [kind for kind in KINDS if by_seed(GOSSIP, kind, LONG, nodes)[0] in runs]
        if found := [one for k in kinds if not math.isnan(one := gossip_steps(runs, k, nodes))]:
            rows.append([f"{nodes}", f"{len(found)}", f"{median(found):.2f}", f"{max(found):.2f}"])
    return markdown(["nodes", "kinds", "steps of gossip, median", "worst kind"], rows)


TABLES: Tables = {
    "kinds": lambda: kinds_table(runs := read_runs(SAVED), stored_kinds(runs)),
    "kinds_nodes": lambda: nodes_table(read_runs(SAVED)),
    "kinds_steps": lambda: steps_table(read_runs(SAVED)),
}
