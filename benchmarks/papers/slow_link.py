"""``recipe="auto"`` against Horovod in fp16 and PowerSGD: the cases, their tables and the picture.

The testbed has the proportions of ResNet-50 on gigabit Ethernet: one float32 copy of the model
takes five times as long on the link as a step computes.
"""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import SAVED, Case, Runs, finals, read_runs
from benchmarks.papers.entrants import AUTO, INT4, MODEL_BYTES, POWERSGD, RANKS
from benchmarks.studies.claims import Interval
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3, 4, 5
STEPS, TEXT_STEPS, TIMED_STEPS = 400, 300, 50
SLEEP, TRANSFER_OVER_COMPUTE = 0.3, 5

MEGABITS = round(8e-6 * MODEL_BYTES / (TRANSFER_OVER_COMPUTE * SLEEP), 2)
BASELINE = "Horovod, fp16"
PYTORCH = AUTO, BASELINE, *POWERSGD
KERAS = f"Keras: {AUTO}", f"Keras: {BASELINE}"

WITHOUT_LINK = {AUTO: INT4}
"""Without a link ``"auto"`` would choose nothing, so it gets its choice on the slow one."""


def on_link(name: str) -> Case:
    """Return the timed run; PowerSGD's is short, since all its later steps take equally long."""
    steps = TIMED_STEPS if name in POWERSGD else STEPS
    return Case(name, SEEDS[0], steps, MEGABITS, sleep=SLEEP)


def by_seed(name: str) -> list[Case]:
    """Return a whole run for each seed; only the first can have a link and sleep."""
    if name in KERAS:
        return [on_link(name)]
    untimed = [Case(WITHOUT_LINK.get(name, name), seed, STEPS) for seed in SEEDS]
    return untimed if name in POWERSGD else [on_link(name), *untimed[1:]]


def on_text(name: str) -> list[Case]:
    """Return the runs of the transformer, which PowerSGD has none of."""
    seeds = SEEDS if name in (AUTO, BASELINE) else ()
    return [Case(WITHOUT_LINK.get(name, name), seed, TEXT_STEPS, task="text") for seed in seeds]


def on_fast_link(name: str) -> Case:
    """Return a short run on a link that is ten times as fast."""
    return Case(name, SEEDS[0], TIMED_STEPS, round(10 * MEGABITS, 1), sleep=SLEEP)


ALONE = Case("Horovod", SEEDS[0], TIMED_STEPS, ranks=1, sleep=SLEEP)


def cases() -> list[Case]:
    """Return all runs."""
    found = []
    for name in PYTORCH:
        found += [on_link(name), *by_seed(name), *on_text(name), on_fast_link(name)]
    return [*found, *map(on_link, KERAS), ALONE]


def whole_seconds(runs: Runs, name: str) -> float:
    """Return the time of a whole run on the link; that of a short run is extrapolated."""
    case = on_link(name)
    missing_steps = STEPS - case.steps
    return float(runs[case]["seconds"][-1] + missing_steps * runs[case]["later_step"])


def speed_up(runs: Runs, name: str, baseline: str) -> float:
    """Return the time of the baseline's whole run, divided by this entrant's."""
    return whole_seconds(runs, baseline) / whole_seconds(runs, name)


def _against_baseline(own: np.ndarray, theirs: np.ndarray, digits: int) -> str:
    """Return the mean, and the paired difference ± its 95 % interval."""
    if np.array_equal(own, theirs):
        return f"{own.mean():.{digits}f}"
    difference = Interval.of(list(own - theirs))
    gap = f"{difference.mean:+.{digits}f} ±{difference.half:.{digits}f}".replace("-", "−")
    return f"{own.mean():.{digits}f} ({gap})"


def table(runs: Runs) -> str:
    """Return the whole runs under PyTorch and Keras."""
    rows = []
    for name in (*PYTORCH, *KERAS):
        baseline = BASELINE if name in PYTORCH else KERAS[1]
        own, theirs = (100 * finals(runs, by_seed(one), "accuracy") for one in (name, baseline))
        seconds = f"{whole_seconds(runs, name):.0f}"
        rows.append(
            [
                f"**{name}**" if name == baseline else name,
                seconds if on_link(name).steps == STEPS else f"*{seconds}*",
                f"{speed_up(runs, name, baseline):.2f}",
                _against_baseline(own, theirs, 2) if len(own) > 1 else f"{own[0]:.2f}",
                f"{finals(runs, by_seed(name), 'loss').mean():.3f}",
                f"{1e3 * runs[on_link(name)]['later_step']:.0f}",
            ]
        )
    head = ["", "whole run, s", "speed-up", "final accuracy, %", "test loss", "a step, ms"]
    alone = f"A step of one machine alone takes {1e3 * runs[ALONE]['later_step']:.0f} ms."
    return f"{markdown(head, rows)}\n{alone}\n"


def further_table(runs: Runs) -> str:
    """Return the transformer's loss, and the step on the faster link."""
    theirs = finals(runs, on_text(BASELINE), "loss")
    rows = [
        [
            name,
            _against_baseline(finals(runs, text, "loss"), theirs, 3) if text else "",
            f"{1e3 * runs[on_fast_link(name)]['later_step']:.0f}",
        ]
        for name in PYTORCH
        for text in [on_text(name)]
    ]
    return markdown(["", "transformer: test loss", "as on 10 Gbit/s: a step, ms"], rows)


def sentence(runs: Runs) -> str:
    """Return README's sentence."""
    ours, theirs = (100 * finals(runs, by_seed(one), "accuracy").mean() for one in (AUTO, BASELINE))
    return (
        f"On {RANKS} hosts with a slow link, a small ResNet trains by SGD "
        f"**{speed_up(runs, AUTO, BASELINE):.1f} times as fast as with Horovod in fp16**, to an "
        f"accuracy of {ours:.1f} % against {theirs:.1f} % "
        "([results](docs/reference/results.md#one-option-against-horovod-in-fp16)).\n"
    )


def plot(runs: Runs) -> None:
    """Draw the accuracy against seconds, for the first seed."""
    with picture(SAVED.with_name("slow_link.png"), (8, 3.4)) as axes:
        for name, colour, marker in zip(
            (AUTO, BASELINE), (COLOURS[0], COLOURS[-1]), MARKERS, strict=False
        ):
            run = runs[on_link(name)]
            seconds, accuracy = run["seconds"], 100 * np.array(run["accuracy"])
            label = f"{name.strip('`')}: {accuracy[-1]:.1f} % after {seconds[-1]:.0f} s"
            axes.plot(seconds, accuracy, color=colour, marker=marker, markersize=4, label=label)
        axes.set(xlabel="seconds", ylabel="test accuracy, %", xlim=(0, None))
        axes.set_title(f"ResNet-8 on Fashion-MNIST, {RANKS} hosts with a slow link, one seed")
        axes.legend(frameon=False, loc="lower right")


def report(runs: Runs) -> str:
    """Return all tables."""
    return f"{table(runs)}\n{further_table(runs)}"


TABLES: Tables = {
    "slow_link": lambda: table(read_runs()),
    "slow_link_further": lambda: further_table(read_runs()),
    "slow_link_sentence": lambda: sentence(read_runs()),
}
