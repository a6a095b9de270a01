"""The headline's table, README's sentence, and the plot of speed-up against machines."""

from __future__ import annotations

import json
from collections.abc import Mapping
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.headline import machines
from benchmarks.headline.entrants import (
    ALONE,
    ENTRANTS,
    FP16,
    HOSTS,
    OURS,
    TRANSFER,
    UNLIMITED,
)
from benchmarks.headline.tasks import TASKS
from benchmarks.headline.tuning import MARGIN
from benchmarks.race.saving import RESULTS, load
from benchmarks.studies.pictures import COLOURS, MARKERS, picture
from tools.tables import Tables, markdown

STEM = "headline/runs"

Measured = Mapping[str, Any]
"""What the command has measured for one task."""


class Result(NamedTuple):
    """An entrant's seconds to the target with each seed.

    Attributes:
        seconds: lower bounds where a run has ended above the target.
        reached: whether all runs have reached it.
        extrapolated: whether no whole run was made.
    """

    seconds: list[float]
    reached: bool = True
    extrapolated: bool = False

    @property
    def mean(self) -> float:
        """Over the seeds."""
        return fmean(self.seconds)

    def __str__(self) -> str:
        if self.extrapolated:
            return f"*{self.mean:.0f}*"
        spread = f"{min(self.seconds):.0f} to {max(self.seconds):.0f}"
        spread = spread if len(self.seconds) > 1 else "one seed"
        return f"{'' if self.reached else 'over '}{self.mean:.0f} ({spread})"


def results(task: Measured) -> dict[str, Result]:
    """Return the result of each entrant that has run."""
    found = {}
    for name, entrant in task["entrants"].items():
        if name == FP16:
            seconds = entrant["steps"] / MARGIN * entrant["runs"][0]["step"]
            found[name] = Result([seconds], extrapolated=True)
        else:
            ends = [run["checks"][-1] for run in entrant["runs"]]
            reached = all(end["loss"] <= task["target"] for end in ends)
            found[name] = Result([end["seconds"] for end in ends], reached)
    return found


def resolved_winner(found: Mapping[str, Result]) -> str | None:
    """Return who is faster with every seed than all others with any; the unlimited link aside."""
    rivals = {name: one for name, one in found.items() if name != UNLIMITED}
    for name, one in rivals.items():
        others = [min(other.seconds) for other in rivals.values() if other is not one]
        if one.reached and others and max(one.seconds) < min(others):
            return name
    return None


def table(tasks: Mapping[str, Measured]) -> str:
    """Return the seconds of all entrants, and their speed-up over one machine, in Markdown."""
    head, columns = [""], []
    for key, task in tasks.items():
        found = results(task)
        link = f"{task['kilobits'] / 1000:.1f} Mbit/s"
        losses = f"loss {task['target']:g} (trigrams: {task['trigram']:.2f})"
        head.append(f"{TASKS[key].title} to {losses}, {link}")
        winner = resolved_winner(found)
        columns.append({n: f"**{one}**" if n == winner else f"{one}" for n, one in found.items()})
        if ALONE in found:
            head.append("speed-up")
            columns.append({n: f"{found[ALONE].mean / one.mean:.2f}" for n, one in found.items()})
    rows = ([ENTRANTS[name].title, *(column[name] for column in columns)] for name in columns[0])
    return markdown(head, rows)


def start_and_step(task: Measured, name: str) -> tuple[float, float]:
    """Return an entrant's mean seconds before its first step, and those of each step."""
    runs = task["entrants"][name]["runs"]
    steps = [(run["checks"][-1], run["start"]) for run in runs]
    step = fmean((end["seconds"] - start) / end["step"] for end, start in steps)
    return fmean(run["start"] for run in runs), step


def projected_seconds(key: str, task: Measured) -> dict[int, float]:
    """Return, by machines, the measured start plus simulated steps × the step on two hosts."""
    start, step = start_and_step(task, OURS)
    simulated = json.loads(machines.FILE.read_text())[key]
    ends = {int(count): run["checks"][-1] for count, run in simulated.items()}
    reached = sorted(count for count, end in ends.items() if end["loss"] <= task["target"])
    return {count: start + step * ends[count]["step"] for count in reached}


def plot() -> None:
    """Draw the speed-up over one machine against the number of machines."""
    tasks, counts = load(STEM)["tasks"], [1, *machines.COUNTS]
    with picture(RESULTS / "headline" / "speed-up.png", (9, 3.4)) as axes:
        for (key, task), colour, marker in zip(tasks.items(), COLOURS, MARKERS, strict=False):
            found, title = results(task), TASKS[key].title
            alone, projected = found[ALONE].mean, projected_seconds(key, task)
            whole = [1, alone / found[OURS].mean]
            axes.plot([1, HOSTS], whole, color=colour, marker=marker, label=f"{title}: whole runs")
            axes.plot(
                list(projected),
                [alone / seconds for seconds in projected.values()],
                ":",
                color=colour,
                marker=marker,
                markerfacecolor="none",
                label=f"{title}: simulated steps\n× measured step",
            )
        axes.set_xscale("log", base=2)
        axes.set_xticks(counts, [f"{count}" for count in counts])
        axes.set(xlabel="machines", ylabel="speed-up over one machine", ylim=(0, None))
        axes.set_title(f'recipe="sparse", transfer = {TRANSFER} × compute')
        axes.figure.legend(loc="outside right center", frameon=False, fontsize=11)


def headline() -> str:
    """Return README's sentences."""
    by_task = {TASKS[key].title: results(task) for key, task in load(STEM)["tasks"].items()}
    found = by_task.values()
    noisy = "".join(
        f" ({title}: within noise)"
        for title, one in by_task.items()
        if not resolved_winner({name: one[name] for name in (OURS, ALONE)})
    )

    def both(figure: Any, digits: int = 0) -> str:
        return " and ".join(f"{figure(one):.{digits}f}" for one in found)

    return (
        f"On two simulated hosts, where sending the model takes {TRANSFER} times as long as "
        'computing a step, `recipe="sparse"` trains a small transformer from scratch and '
        f"fine-tunes a small BERT in **{both(lambda x: x[OURS].mean)} s** by the wall clock, from "
        "the start of the processes to one model at the target loss. DDP needs "
        f"{both(lambda x: x[UNLIMITED].mean)} s on an unlimited link, and on the slow one "
        f"{both(lambda x: x['powersgd'].mean)} s with PowerSGD. The faster of DiLoCo and local SGD "
        f"needs {both(lambda x: min(x['diloco'].mean, x['hivemind'].mean))} s. **Against one "
        f"machine alone our speed-up is {both(lambda x: x[ALONE].mean / x[OURS].mean, 2)}**"
        f"{noisy}; on models this small, even the unlimited link gives only "
        f"{both(lambda x: x[ALONE].mean / x[UNLIMITED].mean, 2)}. "
        "`make headline` [repeats this](docs/results.md#whole-runs-on-two-hosts).\n"
    )


def whole_runs() -> str:
    """Return the table of Results, and what the plot's product gives on two hosts."""
    tasks = load(STEM)["tasks"]

    def both(figure: Any, digits: int = 0) -> str:
        return " and ".join(f"{figure(*one):.{digits}f}" for one in tasks.items())

    def over_unlimited(_: str, task: Measured) -> float:
        return results(task)[OURS].mean / results(task)[UNLIMITED].mean

    def step_alone(task: Measured) -> float:
        alone, ours = (task["entrants"][name]["batch"] for name in (ALONE, OURS))
        return float(start_and_step(task, ALONE)[1] * ours / alone)

    def product(key: str, task: Measured) -> float:
        return projected_seconds(key, task)[HOSTS] / results(task)[OURS].mean

    def by_samples(_: str, task: Measured) -> float:
        alone, ours = (
            one["batch"] * fmean(run["checks"][-1]["step"] for run in one["runs"])
            for one in (task["entrants"][ALONE], task["entrants"][OURS])
        )
        return float(alone / ours)

    return (
        f"{table(tasks)}\nWe take {both(over_unlimited, 2)} times as long as the unlimited link. "
        f"One machine alone computes {both(by_samples, 2)} times as many samples as each of our "
        "hosts, which would be the speed-up without fixed costs. But our start takes "
        f"{both(lambda _, task: start_and_step(task, OURS)[0])} s against its "
        f"{both(lambda _, task: start_and_step(task, ALONE)[0])}, and our step "
        f"{both(lambda _, task: 1e3 * start_and_step(task, OURS)[1])} ms against "
        f"{both(lambda _, task: 1e3 * step_alone(task))} for the same samples. On two hosts the "
        f"plot's product is {both(product, 2)} times the whole runs' seconds.\n"
    )


TABLES: Tables = {"headline": headline, "whole_runs": whole_runs}
