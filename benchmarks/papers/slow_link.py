"""``recipe="auto"`` against Horovod in fp16 and PowerSGD: the cases, their table and the picture.

The testbed has the proportions of ResNet-50 on gigabit Ethernet: one float32 copy of the model
takes five times as long on the link as a step computes.
"""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import SAVED, Case, Runs, finals, read_runs
from benchmarks.papers.entrants import AUTO, DELAYED_INT4, MODEL_BYTES, POWERSGD, RANKS
from benchmarks.papers.time_to_loss import TimeToLoss, time_to_loss
from benchmarks.studies.claims import Interval
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

SEEDS = 1, 2, 3, 4, 5
STEPS, LONGER, TIMED_STEPS = 400, 480, 50
SLEEP, TRANSFER_OVER_COMPUTE = 0.3, 5

MEGABITS = round(8e-6 * MODEL_BYTES / (TRANSFER_OVER_COMPUTE * SLEEP), 2)
BASELINE = "Horovod, fp16"
PYTORCH = AUTO, BASELINE, *POWERSGD
KERAS = f"Keras: {AUTO}", f"Keras: {BASELINE}"

WITHOUT_LINK = {AUTO: DELAYED_INT4}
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


def longer() -> list[Case]:
    """Return our longer runs, for the time to Horovod's loss."""
    return [case._replace(steps=LONGER) for case in by_seed(AUTO)]


ALONE = Case("Horovod", SEEDS[0], TIMED_STEPS, ranks=1, sleep=SLEEP)


def cases() -> list[Case]:
    """Return all runs."""
    found = [case for name in PYTORCH for case in (on_link(name), *by_seed(name))]
    return [*found, *longer(), *map(on_link, KERAS), ALONE]


def until_loss(runs: Runs) -> TimeToLoss:
    """Return what ``"auto"`` needs for Horovod's mean loss."""
    return time_to_loss(runs, by_seed(BASELINE), by_seed(AUTO), longer())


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


def report(runs: Runs) -> str:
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
    found, loss = until_loss(runs), finals(runs, longer(), "loss").mean()
    return (
        f"{markdown(head, rows)}\nWith {LONGER} steps, {AUTO} ends at a loss of {loss:.3f} after "
        f"{runs[longer()[0]]['seconds'][-1]:.0f} s. On the line through its two runs, it reaches "
        f"Horovod's loss after {found.steps:.0f} steps and {found.seconds:.0f} s, which is "
        f"**{found.speed_up:.2f} times as soon**. A step of one machine alone takes "
        f"{1e3 * runs[ALONE]['later_step']:.0f} ms.\n"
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


TABLES: Tables = {"slow_link": lambda: report(read_runs())}
