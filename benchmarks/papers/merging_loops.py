"""Whole runs of Keras's ``fit`` that name no method, against Horovod in fp16.

The links have the proportions of ``slow_link``.
"""

from __future__ import annotations

from benchmarks.papers.cases import Case, Runs, read_runs
from benchmarks.papers.entrants import BERT_BYTES, DEFAULT
from benchmarks.papers.slow_link import BASELINE, SLEEP, megabits_for, on_link
from tools.tables import Tables, markdown

RESNET = on_link(f"Keras: {BASELINE}")
BERT = Case(RESNET.entrant, 1, 200, round(megabits_for(BERT_BYTES), 1), sleep=SLEEP, task="bert")

ROWS = {"ResNet-8, SGD": RESNET, "BERT, AdamW": BERT}
"""Horovod's run of each job."""


def _ours(baseline: Case) -> Case:
    return baseline._replace(entrant=f"Keras: {DEFAULT}")


def cases() -> list[Case]:
    """Return all runs."""
    return [one for their in ROWS.values() for one in (their, _ours(their))]


def report(runs: Runs) -> str:
    """Return a row for each job."""
    rows = []
    for job, baseline in ROWS.items():
        theirs, ours = runs[baseline], runs[_ours(baseline)]
        their, our = theirs["seconds"][-1], ours["seconds"][-1]
        gap = f"{100 * (ours['loss'] / theirs['loss'] - 1):+.1f}".replace("-", "−")
        seconds = f"{their:.0f}", f"{our:.0f}"
        rows.append([job, f"{baseline.steps}", *seconds, gap, f"**{their / our:.2f}**"])
    head = ["", "steps", "Horovod in fp16, s", "the default, s", "test loss, % more", "speed-up"]
    return markdown(head, rows)


TABLES: Tables = {"merging_loops": lambda: report(read_runs())}
