"""Whole runs of Keras's ``fit`` that name no method, against Horovod in fp16.

The links have the proportions of ``slow_link``. Horovod's long runs are its short ones, continued
with the time of their later steps.
"""

from __future__ import annotations

from benchmarks.papers.cases import Case, Runs, read_runs
from benchmarks.papers.entrants import BERT_BYTES, DEFAULT
from benchmarks.papers.slow_link import BASELINE, SLEEP, megabits_for, on_link
from tools.tables import Tables, markdown

LONG = 1500

RESNET = on_link(f"Keras: {BASELINE}")
BERT = Case(RESNET.entrant, 1, 200, round(megabits_for(BERT_BYTES), 1), sleep=SLEEP, task="bert")

ROWS = [
    ("ResNet-8, SGD", RESNET, LONG),
    ("BERT, AdamW", BERT, BERT.steps),
    ("BERT, AdamW", BERT, LONG),
]
"""The job, Horovod's run of it, and the steps of ours."""


def _ours(baseline: Case, steps: int) -> Case:
    return baseline._replace(entrant=f"Keras: {DEFAULT}", steps=steps)


def cases() -> list[Case]:
    """Return all runs."""
    return [one for _, their, steps in ROWS for one in (their, _ours(their, steps))]


def report(runs: Runs) -> str:
    """Return a row for each run; a loss is compared only with a run of equal length."""
    rows = []
    for job, baseline, steps in ROWS:
        theirs, ours = runs[baseline], runs[_ours(baseline, steps)]
        their = theirs["seconds"][-1] + (steps - baseline.steps) * theirs["later_step"]
        our, is_measured = ours["seconds"][-1], steps == baseline.steps
        seconds = f"{their:.0f}" if is_measured else f"*{their:.0f}*", f"{our:.0f}"
        gap = f"{100 * (ours['loss'] / theirs['loss'] - 1):+.1f}" if is_measured else ""
        rows.append([job, f"{steps:,}", *seconds, gap, f"**{their / our:.2f}**"])
    head = ["", "steps", "Horovod in fp16, s", "the default, s", "test loss, % more", "speed-up"]
    return markdown(head, rows)


TABLES: Tables = {"merging_loops": lambda: report(read_runs())}
