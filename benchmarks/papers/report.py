"""The table, the sentence and the picture of the papers' comparison, from its stored runs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.papers.entrants import ENTRANTS, RANKS, TOLERANCE
from benchmarks.race.saving import RESULTS
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

SAVED = RESULTS / "papers" / "runs.jsonl"
Run = dict[str, Any]


def read_runs(file: Path = SAVED) -> list[Run]:
    """Return the runs that a file has; none if it does not exist."""
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [json.loads(line) for line in lines]


class Curve:
    """An entrant's test accuracy against seconds, as the mean over its seeds."""

    def __init__(self, runs: Sequence[Run], name: str) -> None:
        self.runs = [run for run in runs if run["entrant"] == name]
        self.seconds = np.mean([run["seconds"] for run in self.runs], axis=0)
        self.accuracy = np.mean([run["accuracy"] for run in self.runs], axis=0)

    def seconds_to(self, target: float) -> float | None:
        """Return when the accuracy first reaches the target, interpolated; None if never."""
        (reached,) = np.nonzero(self.accuracy >= target)
        if not reached.size:
            return None
        around = slice(max(reached[0] - 1, 0), reached[0] + 1)
        return float(np.interp(target, self.accuracy[around], self.seconds[around]))

    def final(self, figure: str, scale: float, digits: int) -> str:
        """Return the last value of a figure: the mean ± half the range of the seeds."""
        values = [scale * run[figure][-1] for run in self.runs]
        return f"{np.mean(values):.{digits}f} ±{np.ptp(values) / 2:.{digits}f}"

    def against(self, baseline: Curve) -> tuple[str, str]:
        """Return the seconds to the baseline's target, and the baseline's divided by them."""
        target = baseline.accuracy[-1] - TOLERANCE
        own, theirs = self.seconds_to(target), baseline.seconds_to(target)
        return (f"{own:.0f}", f"{theirs / own:.2f}") if own and theirs else ("not reached", "")

    def speed_ups_by_seed(self, baseline: Curve) -> str:
        """Return each run's speed-up to the target of the baseline's run with the same seed."""
        theirs = {run["seed"]: Curve([run], run["entrant"]) for run in baseline.runs}
        pairs = [(Curve([run], run["entrant"]), theirs[run["seed"]]) for run in self.runs]
        return ", ".join(own.against(other)[1] or "never" for own, other in pairs)


def table(runs: Sequence[Run]) -> str:
    """Return a row for each entrant that has runs."""
    present = {run["entrant"] for run in runs}
    curves = {name: Curve(runs, name) for name in ENTRANTS if name in present}
    rows = []
    for name, curve in curves.items():
        baseline = curves.get(ENTRANTS[name].baseline or name)
        compared = curve.against(baseline) if baseline else ("", "")
        by_seed = curve.speed_ups_by_seed(baseline) if baseline and baseline is not curve else ""
        title = f"**{name}**" if baseline is curve else name
        finals = curve.final("accuracy", 100, 2), curve.final("seconds", 1, 0)
        rows.append([title, *finals, *compared, by_seed])
    head = ["", "final accuracy, %", "whole run, s", "to the target, s", "speed-up", "by seed"]
    return markdown(head, rows)


def sentence() -> str:
    """Return README's sentence."""
    runs = read_runs()
    ours, theirs = Curve(runs, "Crossover-SGD"), Curve(runs, "Horovod")
    pairs = (ours, theirs), (Curve(runs, "Crossover-SGD, fp16"), Curve(runs, "Horovod, fp16"))
    speed_ups = [own.against(baseline)[1] for own, baseline in pairs]
    missed = [own.speed_ups_by_seed(baseline).count("never") for own, baseline in pairs]
    verdicts = [f"{one} times as soon" if one else "never" for one in speed_ups]
    near = f"within {100 * TOLERANCE:g} points of Horovod's final accuracy"
    return (
        f"With a small ResNet on {RANKS} simulated hosts at {runs[0]['megabits']} Mbit/s, "
        f"Crossover-SGD gets {near} of {100 * theirs.accuracy[-1]:.1f} % **{verdicts[0]}** if "
        f"both send float32, and {verdicts[1]} in 16 bits, on the mean curve of {len(ours.runs)} "
        f"seeds, of which {missed[0]} never got there in float32, and {missed[1]} in 16 bits "
        "([all methods and seeds](docs/reference/results.md#the-papers-methods-against-horovod)).\n"
    )


def plot() -> None:
    """Draw the accuracy against seconds, for the entrants in float32 with a rank on each host."""
    runs = read_runs()
    names = [name for name, one in ENTRANTS.items() if "Horovod" in (name, one.baseline)]
    colours = COLOURS[-1], *COLOURS
    final = 100 * Curve(runs, "Horovod").accuracy[-1]
    with picture(SAVED.with_name("accuracy.png"), (8, 3.6)) as axes:
        for name, colour, marker in zip(names, colours, MARKERS, strict=False):
            curve = Curve(runs, name)
            style = {"color": colour, "marker": marker, "markersize": 4, "label": name}
            axes.plot(curve.seconds, 100 * curve.accuracy, **style)
        axes.axhline(final - 100 * TOLERANCE, color="grey", linestyle=":", label="target")
        axes.set(xlabel="seconds", ylabel="test accuracy, %", ylim=(final - 9, final + 1))
        axes.set_xlim(left=0)
        hosts = f"{RANKS} hosts at {runs[0]['megabits']} Mbit/s"
        axes.set_title(f"ResNet-8 on Fashion-MNIST, {hosts}, float32")
        axes.legend(frameon=False, fontsize=10, loc="lower right")


TABLES: Tables = {"papers": lambda: table(read_runs()), "papers_sentence": sentence}
