"""README's options against Horovod in fp16, fine-tuning a pretrained BERT with AdamW.

The testbed has the proportions of ``slow_link``. Both libraries have the same hyperparameters, and
the figure is the time until the test loss is that of Horovod's last step.
"""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import Case, Runs, finals, read_runs, spread
from benchmarks.papers.entrants import BERT_BYTES, CORRECTED, CORRECTED_INT4
from benchmarks.papers.slow_link import BASELINE, SLEEP, TRANSFER_OVER_COMPUTE
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3
STEPS = 200

LENGTHS = STEPS, 230
"""The steps of our runs. Each is a whole run, since the learning rate falls to zero in it."""

MEGABITS = round(8e-6 * BERT_BYTES / (TRANSFER_OVER_COMPUTE * SLEEP), 1)

SECTION = "docs/reference/results.md#fine-tuning-with-adamw"

FRAMEWORKS = "", "Keras: "
"""The prefixes of the entrants' names."""


def by_seed(name: str, steps: int) -> list[Case]:
    """Return a run for each seed. Only the first has a link and sleep, and Keras has no other."""
    timed = Case(name, SEEDS[0], steps, MEGABITS, sleep=SLEEP, task="bert")
    # Without a link "auto" would choose nothing, so those runs have its choice on the slow one.
    untimed = {BASELINE: BASELINE, CORRECTED: CORRECTED_INT4}.get(name)
    return [timed, *(Case(untimed, seed, steps, task="bert") for seed in SEEDS[1:] if untimed)]


def _rows(framework: str) -> list[tuple[str, int]]:
    return [(framework + BASELINE, STEPS), *((framework + CORRECTED, one) for one in LENGTHS)]


def cases() -> list[Case]:
    """Return all runs."""
    return [case for one in FRAMEWORKS for row in _rows(one) for case in by_seed(*row)]


def _seconds(runs: Runs, name: str, steps: int) -> float:
    return float(runs[by_seed(name, steps)[0]]["seconds"][-1])


def time_to_loss(runs: Runs, framework: str) -> tuple[float, float]:
    """Return the steps and the seconds in which we reach Horovod's mean loss.

    Both lie on the line through our two runs, and are at least those of the shorter one.
    """
    target, shorter, longer = (
        finals(runs, by_seed(*row), "loss").mean() for row in _rows(framework)
    )
    part = max(0.0, float((shorter - target) / (shorter - longer)))
    first, last = np.array(
        [(steps, _seconds(runs, name, steps)) for name, steps in _rows(framework)[1:]]
    )
    steps, seconds = first + part * (last - first)
    return float(steps), float(seconds)


def speed_up(runs: Runs, framework: str = "") -> float:
    """Return Horovod's time, divided by ours until we have its loss."""
    return _seconds(runs, framework + BASELINE, STEPS) / time_to_loss(runs, framework)[1]


def report(runs: Runs) -> str:
    """Return a row for each kind of run, and one for the time to Horovod's loss."""
    rows = []
    for framework in FRAMEWORKS:
        for name, steps in _rows(framework):
            own = by_seed(name, steps)
            loss, step = spread(finals(runs, own, "loss"), 3), runs[own[0]]["later_step"]
            seconds = _seconds(runs, name, steps)
            rows.append([name, f"{steps}", f"{seconds:.0f}", loss, f"{1e3 * step:.0f}", ""])
        needed = (f"*{figure:.0f}*" for figure in time_to_loss(runs, framework))
        ratio = f"**{speed_up(runs, framework):.2f}**"
        rows.append([f"**{framework}until Horovod's loss**", *needed, "", "", ratio])
    return markdown(["", "steps", "whole run, s", "test loss", "a step, ms", "speed-up"], rows)


def sentence(runs: Runs) -> str:
    """Return README's sentence."""
    return (
        "Fine-tuning a tiny BERT with AdamW there, at Horovod's hyperparameters, "
        f"[reaches Horovod's loss]({SECTION}) **{speed_up(runs):.1f} times as soon**.\n"
    )


TABLES: Tables = {
    "adamw": lambda: report(read_runs()),
    "adamw_sentence": lambda: sentence(read_runs()),
}
