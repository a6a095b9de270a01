"""Whole runs of ``fit`` and of a trainer that name no method, against Horovod in fp16.

These loops merge by themselves, so the default may gossip. Horovod's runs are those of the other
parts, continued with the time of their later steps.
"""

from __future__ import annotations

from benchmarks.papers import fine_tuning, slow_link
from benchmarks.papers.cases import Case, Runs, read_runs
from benchmarks.papers.entrants import DEFAULT
from benchmarks.papers.slow_link import BASELINE
from tools.tables import Tables, markdown

LONG = 1500

KERAS_RESNET, RESNET = slow_link.on_link(f"Keras: {BASELINE}"), slow_link.on_link(BASELINE)
KERAS_BERT = fine_tuning.by_seed(f"Keras: {BASELINE}", fine_tuning.STEPS)[0]

ROWS = [
    ("Keras", "ResNet-8, SGD", KERAS_RESNET, LONG),
    ("Lightning", "ResNet-8, SGD", RESNET, RESNET.steps),
    ("Keras", "BERT, AdamW", KERAS_BERT, KERAS_BERT.steps),
    ("Keras", "BERT, AdamW", KERAS_BERT, LONG),
]
"""The loop, the job, Horovod's run of it, and the steps of ours."""


def _ours(loop: str, baseline: Case, steps: int) -> Case:
    return baseline._replace(entrant=f"{loop}: {DEFAULT}", steps=steps)


def cases() -> list[Case]:
    """Return all runs."""
    return [one for loop, _, their, steps in ROWS for one in (their, _ours(loop, their, steps))]


def report(runs: Runs) -> str:
    """Return a row for each run; a loss is compared only with a run of equal length."""
    rows = []
    for loop, job, baseline, steps in ROWS:
        theirs, ours = runs[baseline], runs[_ours(loop, baseline, steps)]
        their = theirs["seconds"][-1] + (steps - baseline.steps) * theirs["later_step"]
        our, is_measured = ours["seconds"][-1], steps == baseline.steps
        seconds = f"{their:.0f}" if is_measured else f"*{their:.0f}*", f"{our:.0f}"
        gap = f"{100 * (ours['loss'] / theirs['loss'] - 1):+.1f}" if is_measured else ""
        rows.append([f"{loop}: {job}", f"{steps:,}", *seconds, gap, f"**{their / our:.2f}**"])
    head = ["", "steps", "Horovod in fp16, s", "the default, s", "test loss, % more", "speed-up"]
    return markdown(head, rows)


TABLES: Tables = {"merging_loops": lambda: report(read_runs())}
