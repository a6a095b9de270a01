"""The papers' methods against Horovod at equal bits: the cases, their table and the picture."""

from __future__ import annotations

import numpy as np

from benchmarks.papers.cases import SAVED, Case, Runs, finals, read_runs, spread
from benchmarks.papers.entrants import BATCH, METHODS, RANKS
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

SEEDS = (1,)
"""The seed 0 is for trials."""

EPOCHS, MEGABITS = 1, 20
STEPS = EPOCHS * (60_000 // (RANKS * BATCH))


def by_seed(name: str) -> list[Case]:
    """Return an entrant's runs."""
    return [Case(name, seed, STEPS, MEGABITS) for seed in SEEDS]


def cases() -> list[Case]:
    """Return all runs."""
    return [case for name in METHODS for case in by_seed(name)]


def speed_up(runs: Runs, name: str) -> float:
    """Return the mean time of the baseline's whole runs, divided by this entrant's."""
    names = METHODS[name].baseline or name, name
    theirs, own = (finals(runs, by_seed(one), "seconds").mean() for one in names)
    return float(theirs / own)


def report(runs: Runs) -> str:
    """Return a row for each entrant."""
    rows = [
        [
            name if entrant.baseline else f"**{name}**",
            spread(finals(runs, by_seed(name), "seconds"), 0),
            f"{speed_up(runs, name):.2f}",
            spread(100 * finals(runs, by_seed(name), "accuracy"), 2),
        ]
        for name, entrant in METHODS.items()
    ]
    return markdown(["", "whole run, s", "speed-up", "final accuracy, %"], rows)


def plot(runs: Runs) -> None:
    """Draw the mean accuracy against seconds, for the entrants in float32 with a rank a host."""
    names = [name for name, one in METHODS.items() if "Horovod" in (name, one.baseline)]
    colours = COLOURS[-1], *COLOURS
    final = 100 * finals(runs, by_seed("Horovod"), "accuracy").mean()
    with picture(SAVED.with_name("accuracy.png"), (8, 3.6)) as axes:
        for name, colour, marker in zip(names, colours, MARKERS, strict=False):
            seconds = np.mean([runs[case]["seconds"] for case in by_seed(name)], axis=0)
            accuracy = np.mean([runs[case]["accuracy"] for case in by_seed(name)], axis=0)
            style = {"color": colour, "marker": marker, "markersize": 4, "label": name}
            axes.plot(seconds, 100 * accuracy, **style)
        axes.set(xlabel="seconds", ylabel="test accuracy, %", ylim=(final - 9, final + 1))
        axes.set_xlim(left=0)
        axes.set_title(f"ResNet-8 on Fashion-MNIST, {RANKS} hosts at {MEGABITS} Mbit/s, float32")
        axes.legend(frameon=False, fontsize=10, loc="lower right")


TABLES: Tables = {"papers": lambda: report(read_runs())}
