"""``method="auto"`` against Horovod in fp16, fine-tuning BERT by AdamW.

The testbed has the proportions of ``slow_link``. Both libraries have the same hyperparameters, and
the figure is the time until the test loss is that of Horovod's last step.
"""

from __future__ import annotations

from benchmarks.papers.cases import Case, Runs, finals, read_runs, spread
from benchmarks.papers.entrants import AUTO_METHOD, BERT_BYTES, CORRECTED_DELAYED_INT4
from benchmarks.papers.slow_link import BASELINE, SLEEP, TRANSFER_OVER_COMPUTE
from benchmarks.papers.time_to_loss import TimeToLoss, time_to_loss
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3
STEPS = 200

LENGTHS = STEPS, 230
"""The steps of our runs. Each is a whole run, since the learning rate falls to zero in it."""

MEGABITS = round(8e-6 * BERT_BYTES / (TRANSFER_OVER_COMPUTE * SLEEP), 1)

FRAMEWORKS = "", "Keras: "
"""The prefixes of the entrants' names."""


def by_seed(name: str, steps: int) -> list[Case]:
    """Return a run for each seed. Only the first has a link and sleep, and Keras has no other."""
    timed = Case(name, SEEDS[0], steps, MEGABITS, sleep=SLEEP, task="bert")
    # Without a link "auto" would choose nothing, so those runs have its choice on the slow one.
    untimed = {BASELINE: BASELINE, AUTO_METHOD: CORRECTED_DELAYED_INT4}.get(name)
    return [timed, *(Case(untimed, seed, steps, task="bert") for seed in SEEDS[1:] if untimed)]


def _rows(framework: str) -> list[tuple[str, int]]:
    return [(framework + BASELINE, STEPS), *((framework + AUTO_METHOD, one) for one in LENGTHS)]


def cases() -> list[Case]:
    """Return all runs."""
    rows = [row for one in FRAMEWORKS for row in _rows(one)]
    return [case for row in rows for case in by_seed(*row)]


def _seconds(runs: Runs, name: str, steps: int) -> float:
    return float(runs[by_seed(name, steps)[0]]["seconds"][-1])


def until_loss(runs: Runs, framework: str = "") -> TimeToLoss:
    """Return what we need for Horovod's mean loss."""
    return time_to_loss(runs, *(by_seed(*row) for row in _rows(framework)))


def report(runs: Runs) -> str:
    """Return a row for each kind of run, and one for the time to Horovod's loss."""
    rows = []
    for framework in FRAMEWORKS:
        for name, steps in _rows(framework):
            own = by_seed(name, steps)
            loss, step = spread(finals(runs, own, "loss"), 3), runs[own[0]]["later_step"]
            seconds = _seconds(runs, name, steps)
            rows.append([name, f"{steps}", f"{seconds:.0f}", loss, f"{1e3 * step:.0f}", ""])
        found = until_loss(runs, framework)
        needed, ratio = (
            (f"*{found.steps:.0f}*", f"*{found.seconds:.0f}*"),
            f"**{found.speed_up:.2f}**",
        )
        rows.append([f"**{framework}until Horovod's loss**", *needed, "", "", ratio])
    return markdown(["", "steps", "whole run, s", "test loss", "a step, ms", "speed-up"], rows)


TABLES: Tables = {"adamw": lambda: report(read_runs())}
