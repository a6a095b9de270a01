"""The headline's tables, README's sentence, and the picture of loss against seconds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.headline.entrants import (
    ALONE,
    ENTRANTS,
    LEAD,
    MEGABITS,
    OURS,
    ROUND_TRIP,
    UNLIMITED,
)
from benchmarks.headline.whole_run import Run, seconds_to_one_model, transfer_seconds
from benchmarks.race.saving import RESULTS, load
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

STEM = "headline/runs"

LIMITED = "DDP in fp16 on this link, extrapolated"

Measured = Mapping[str, Any]
"""What the command has measured: the ``target``, and the ``entrants`` with their ``runs``."""


class Result(NamedTuple):
    """An entrant's way to the target with each seed.

    Attributes:
        seconds: to one model at the target; a lower bound where a run has ended above it.
        steps: the same in steps.
        reached: whether all runs have reached it.
    """

    seconds: list[float]
    steps: list[float]
    reached: bool = True

    @property
    def mean(self) -> float:
        """The mean of the seconds."""
        return fmean(self.seconds)

    def __str__(self) -> str:
        spread = f"{min(self.seconds):.0f} to {max(self.seconds):.0f}"
        spread = spread if len(self.seconds) > 1 else "one seed"
        return f"{'' if self.reached else 'over '}{self.mean:.0f} ({spread})"


def crossing(run: Run, target: float) -> tuple[float, float]:
    """Return seconds and step at which the loss passes the target, between the last two checks."""
    before, last = run["checks"][-2:][0], run["checks"][-1]
    falls = before["loss"] > target >= last["loss"]
    back = (target - last["loss"]) / (before["loss"] - last["loss"]) if falls else 0.0
    early, late = (seconds_to_one_model(run, check) for check in (before, last))
    return late - back * (late - early), last["step"] - back * (last["step"] - before["step"])


def results(measured: Measured) -> dict[str, Result]:
    """Return the result of each entrant that has run, and DDP's estimate for the slow link."""
    found, target = {}, measured["target"]
    for name, entrant in measured["entrants"].items():
        seconds, steps = zip(*(crossing(run, target) for run in entrant["runs"]), strict=True)
        reached = all(run["checks"][-1]["loss"] <= target for run in entrant["runs"])
        found[name] = Result([*seconds], [*steps], reached)
    if exact := found.get(UNLIMITED):
        runs = zip(measured["entrants"][UNLIMITED]["runs"], exact.steps, strict=True)
        found[LIMITED] = exact._replace(
            seconds=[run["start"] + steps * transfer_seconds(run) for run, steps in runs]
        )
    return found


def better_machine(found: Mapping[str, Result]) -> Result | None:
    """Return the faster of one machine with and without the lead."""
    own = [found[name] for name in (ALONE, LEAD) if name in found]
    return min(own, key=lambda one: one.mean, default=None)


def speedup(one: Result, over: Result) -> str:
    """Return the ratio of the means, and the range of the ratios of equal seeds."""
    ratios = [theirs / own for own, theirs in zip(one.seconds, over.seconds, strict=True)]
    return f"{over.mean / one.mean:.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


def step_seconds(runs: Sequence[Run]) -> float:
    """Return the mean seconds of a step, with all that happens on the clock between steps."""
    ends = ((run["start"], run["checks"][-1]) for run in runs)
    return fmean((end["seconds"] - start) / end["step"] for start, end in ends)


def throughput(measured: Measured) -> float:
    """Return our rows a second on two equal hosts, as a multiple of one machine's."""
    ours, alone = (measured["entrants"][name] for name in (OURS, ALONE))
    speeds = [one["batch"] / step_seconds(one["runs"]) for one in (ours, alone)]
    return float(2 * speeds[0] / speeds[1])


def table(measured: Measured) -> str:
    """Return the seconds of all entrants, and their speed-up over one machine, in Markdown."""
    found = results(measured)
    alone, rows = better_machine(found), []
    for name, one in found.items():
        ratio = "" if alone is None else "1" if one is alone else speedup(one, alone)
        if (entrant := measured["entrants"].get(name)) is None:
            rows.append([f"*{name}*", f"*{one}*", f"*{ratio}*" if ratio else "", "", "", "", ""])
            continue
        start, step = fmean(run["start"] for run in entrant["runs"]), step_seconds(entrant["runs"])
        parts = f"{entrant['batch']}", f"{start:.0f}", f"{fmean(one.steps):.0f}", f"{step:.2f}"
        rows.append([ENTRANTS[name].title, f"{one}", ratio, *parts])
    head = f"seconds to loss {measured['target']:g}", "speed-up over the better one machine"
    return markdown(("", *head, "batch", "start: s", "steps", "a step: s"), rows)


def curve(runs: Sequence[Run], target: float) -> list[tuple[float, float, float]]:
    """Return the means of seconds, loss and step of the checks that no run has ended with."""
    common = zip(*(run["checks"][:-1] for run in runs), strict=False)
    points = [
        [(seconds_to_one_model(runs[0], one), one["loss"], one["step"]) for one in checks]
        for checks in common
    ]
    ends = ((*crossing(run, target), max(target, run["checks"][-1]["loss"])) for run in runs)
    points.append([(seconds, loss, step) for seconds, step, loss in ends])
    columns = (zip(*point, strict=True) for point in points)
    return [(fmean(seconds), fmean(losses), fmean(steps)) for seconds, losses, steps in columns]


def plot() -> None:
    """Draw the test loss against the seconds since the start of the processes."""
    measured = load(STEM)
    entrants, target = measured["entrants"], measured["target"]
    curves = {name: curve(one["runs"], target) for name, one in entrants.items()}
    with picture(RESULTS / "headline" / "loss.png", (9.5, 4)) as axes:
        for (name, points), colour, marker in zip(curves.items(), COLOURS, MARKERS, strict=True):
            seconds, losses, _ = zip(*points, strict=True)
            style = {"color": colour, "marker": marker, "linewidth": 1.3}
            style |= {"linewidth": 3, "zorder": 3} if name == OURS else {}
            axes.plot(seconds, losses, label=ENTRANTS[name].title, **style)
        run, (_, losses, steps) = (
            entrants[UNLIMITED]["runs"][0],
            zip(*curves[UNLIMITED], strict=True),
        )
        slow = [run["start"] + step * transfer_seconds(run) for step in steps]
        axes.plot(slow, losses, ":", color="grey", label=LIMITED.replace(", ", ",\n"))
        axes.axhline(target, color="grey", linewidth=0.8)
        axes.set(xlabel="seconds from the start of the processes", ylabel="test loss")
        axes.set_xlim(0, None)
        axes.set_title(f"distilgpt2 on two hosts, {MEGABITS} Mbit/s and {ROUND_TRIP} ms")
        axes.figure.legend(loc="outside right center", frameon=False, fontsize=10.5)


def headline() -> str:
    """Return README's result."""
    measured = load(STEM)
    found, weights = results(measured), measured["entrants"][OURS]["runs"][0]["weights"]
    ours, alone = found[OURS].mean, better_machine(found)
    assert alone is not None
    return (
        f"On two simulated hosts of one CPU core, with {MEGABITS} Mbit/s and {ROUND_TRIP} ms "
        f"between them, `gossip_hvd run` fine-tunes all {weights / 1e6:.0f} million weights of "
        f"distilgpt2 to a target loss in **{ours:.0f} s, against {alone.mean:.0f} s for one "
        f"machine alone and an estimated {round(found[LIMITED].mean, -1):.0f} s for DDP on that "
        "link** ([all figures](docs/results.md#whole-runs-on-two-hosts)).\n"
    )


def whole_runs() -> str:
    """Return the table of Results, and our run against the unlimited link."""
    measured = load(STEM)
    found = results(measured)
    return (
        f"{table(measured)}\nOur run takes {found[OURS].mean / found[UNLIMITED].mean:.2f} times "
        "the seconds of DDP on the unlimited link. "
        f"Our two hosts compute {throughput(measured):.1f} times as many samples in a second as "
        "one machine.\n"
    )


TABLES: Tables = {"headline": headline, "whole_runs": whole_runs}
