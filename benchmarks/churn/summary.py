"""The results of a churn run, from its files: participation, efficiency, hangs and wrong sums."""

from __future__ import annotations

import itertools
import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

Line = Mapping[str, Any]

HANG = 60.0
"""Seconds. If no node takes a step for longer, the job has hung."""

SUSPENDED = 5.0
"""Seconds. The driver writes a line in every second. If there is none for longer, the machine was
suspended, and this time does not count."""


@dataclass(frozen=True)
class Life:
    """The life of one process of a node, from the time when it is ready to train.

    All times are seconds since the start of the run.

    Attributes:
        host: where it ran.
        ready: when it was ready.
        end: the time of the fault that ended it, otherwise of its last line.
        hit: whether a fault ended it.
        steps: time, loss and number of nodes of each step.
    """

    host: str
    ready: float
    end: float
    hit: bool
    steps: Sequence[tuple[float, float, int]]


@dataclass(frozen=True)
class Summary:
    """The results of a run.

    Attributes:
        faults: the number of faults.
        participation: the part of their time for which working nodes trained with the others, 0 to
            1. A node that the others excluded without a fault counts as working until it is back.
        efficiency: the part of this training time that the steps would take without faults, 0 to 1.
        hangs: how often no node took a step for long; one more if the job did not end.
        wrong: the number of wrong sums.
        lives: all processes of nodes.
    """

    faults: int
    participation: float
    efficiency: float
    hangs: int
    wrong: int
    lives: Sequence[Life]

    @property
    def pauses(self) -> list[float]:
        """For each fault, the longest step of another node that began within a second of it."""
        ends = {life.end for life in self.lives if life.hit}
        steps = [
            (before, now)
            for life in self.lives
            for (before, _, _), (now, _, _) in itertools.pairwise(life.steps)
        ]
        return [
            max(
                (now - before for before, now in steps if before < end + 1 and now > end), default=0
            )
            for end in sorted(ends)
        ]

    @property
    def returns(self) -> list[float]:
        """For each node that came back, the seconds from being ready to its first step."""
        first = min((life.end for life in self.lives if life.hit), default=float("inf"))
        later = (life for life in self.lives if life.steps and life.ready > first)
        return [life.steps[0][0] - life.ready for life in later]

    def __str__(self) -> str:
        return (
            f"churn: {self.faults} faults, participation {self.participation:.1%}, "
            f"efficiency {self.efficiency:.1%}, hangs {self.hangs}, wrong sums {self.wrong}"
        ).replace("%", " %")


def summarize(folder: Path, *, ended: bool) -> Summary:
    """Compute the results of a run.

    Args:
        folder: contains ``driver.jsonl`` and a file for each process.
        ended: whether the job has ended by itself.
    """
    driver = _lines(folder / "driver.jsonl")
    clock = _Clock([line["time"] for line in driver])
    faults = [line for line in driver if line["what"] not in ("look", "return")]
    hits: dict[str, list[float]] = defaultdict(list)
    for fault in faults:
        for host in (fault["host"], *fault.get("others", ())):
            hits[host].append(clock(fault["time"]))
    wrong, lives = 0, []
    for path in sorted(folder.glob("*-*.jsonl")):
        lines = _lines(path)
        wrong += sum(line["what"] == "wrong sum" for line in lines)
        life = _life(path.name.rpartition("-")[0], lines, hits, clock)
        lives += [] if life is None else [life]
    lives.sort(key=lambda life: life.ready)
    training = sum(life.end - life.steps[0][0] for life in lives if life.steps)
    working = sum(life.end - life.ready for life in lives) + _excluded(lives)
    return Summary(
        len(faults),
        training / working if working else 0.0,
        _undisturbed(lives) / training if training else 0.0,
        _hangs(lives) + (not ended),
        wrong,
        lives,
    )


class _Clock:
    """Converts times to seconds since the start, without those while the machine was suspended."""

    def __init__(self, driver_times: Sequence[float]) -> None:
        self._start = driver_times[0]
        pairs = itertools.pairwise(driver_times)
        self._suspended = [(a, b) for a, b in pairs if b - a > SUSPENDED]

    def __call__(self, time: float) -> float:
        lost = sum(min(b, time) - a for a, b in self._suspended if a < time)
        return time - self._start - lost


def _life(
    host: str, lines: Sequence[Line], hits: Mapping[str, Sequence[float]], clock: _Clock
) -> Life | None:
    ready = next((clock(line["time"]) for line in lines if line["what"] == "ready"), None)
    if ready is None:
        return None
    hit = min((time for time in hits[host] if time > ready), default=float("inf"))
    last = clock(lines[-1]["time"])
    steps = [
        (clock(line["time"]), line["loss"], line["nodes"])
        for line in lines
        if line["what"] == "step" and clock(line["time"]) <= hit
    ]
    over = lines[-1]["what"] == "end"
    return Life(host, ready, min(hit, last), hit < last + HANG and not over, steps)


def _excluded(lives: Sequence[Life]) -> float:
    """The total time for which nodes did not take part although they had no fault."""
    missing = 0.0
    for i, life in enumerate(lives):
        later = [
            one
            for one in lives[i + 1 :]
            if one.host == life.host and one.ready > life.end and one.steps
        ]
        if not life.hit and later:
            missing += later[0].steps[0][0] - life.end
    return missing


def _undisturbed(lives: Sequence[Life]) -> float:
    """The time of all steps if each had taken as long as the median step.

    The median is taken for each number of nodes, since all nodes share one machine.
    """
    times: dict[int, list[float]] = defaultdict(list)
    for life in lives:
        for (before, _, _), (now, _, nodes) in zip(life.steps, life.steps[1:], strict=False):
            times[nodes].append(now - before)
    return sum(median(seconds) * len(seconds) for seconds in times.values())


def _hangs(lives: Sequence[Life]) -> int:
    """How often no node took a step for longer than ``HANG``."""
    times = sorted(time for life in lives for time, _, _ in life.steps)
    return sum(b - a > HANG for a, b in itertools.pairwise(times))


def _lines(path: Path) -> list[Any]:
    """The complete lines of a file; the last line of a killed process may be incomplete."""
    lines = []
    for text in path.read_text().splitlines():
        try:
            lines.append(json.loads(text))
        except ValueError:
            break
    return lines
