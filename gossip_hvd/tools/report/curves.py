"""What the program has logged, such as the loss, against steps, seconds and bytes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.observe.account import COMPUTE
from gossip_hvd.tools.report.run import Run

DISTANCE = "consensus distance"

Numbers = NDArray[np.float64]

POINTS = 200
"""Points of a curve; where more have been logged, each is the mean of several."""

FIRST = ("loss", "accuracy")
"""Names that are shown first."""


@dataclass(frozen=True)
class Curve:
    """One kind of value in one run; arrays of equal length, shape (points,).

    Attributes:
        steps: number of steps so far.
        seconds: since the first step began.
        megabytes: that a node has sent to others by then, in 10⁶, as a mean over nodes.
        values: the mean over the ranks that have logged one.
    """

    steps: Numbers
    seconds: Numbers
    megabytes: Numbers
    values: Numbers


def curves(run: Run) -> dict[str, Curve]:
    """A curve for each name that has been logged, and for Ξ if the replicas have differed."""
    found: dict[str, dict[int, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))
    for its in run.ranks.values():
        for logged in its.logged:
            for name, value in logged.values.items():
                found[name][logged.number].append((logged.time, value))
        if any(estimate.distance > 0 for _, estimate in its.estimates):
            for time, estimate in its.estimates:  # The squares of all models add up.
                others = [distance for _, distance in found[DISTANCE][estimate.number]]
                found[DISTANCE][estimate.number] = [(time, math.hypot(estimate.distance, *others))]
    traffic = _traffic(run)
    first = [step for its in run.ranks.values() for step in its.main[:1] if step.parts]
    begin = min((step.parts[0][1] for step in first), default=0.0)
    return {name: _curve(found[name], traffic, begin) for name in found}


def step_times(run: Run) -> tuple[Numbers, Numbers, Numbers]:
    """Numbers of steps, their seconds, and those of their computation; means over ranks."""
    found: dict[int, list[tuple[float, float]]] = defaultdict(list)
    for its in run.ranks.values():
        for step in its.timed:
            found[step.number].append((step.duration, step.seconds(COMPUTE)))
    return _means(found)


def in_order(names: Iterable[str]) -> list[str]:
    """Each name once, those of ``FIRST`` first, the others by the alphabet."""
    some = set(names)
    return [name for name in FIRST if name in some] + sorted(some - {*FIRST})


def _curve(
    points: dict[int, list[tuple[float, float]]], traffic: tuple[Numbers, Numbers], begin: float
) -> Curve:
    steps, seconds, values = _means(points)
    return Curve(steps, seconds - begin, np.interp(seconds, *traffic), values)


def _means(points: dict[int, list[tuple[float, float]]]) -> tuple[Numbers, Numbers, Numbers]:
    """At most ``POINTS`` steps, and the means of the first and of the second numbers at each."""
    steps = np.array(sorted(points), np.float64)
    means = np.array([np.mean(points[int(step)], axis=0) for step in steps])
    groups = np.array_split(np.arange(steps.size), min(steps.size, POINTS))
    steps, first, second = (
        np.array([row[group].mean() for group in groups]) for row in (steps, *means.T)
    )
    return steps, first, second


def _traffic(run: Run) -> tuple[Numbers, Numbers]:
    """Times, and the megabytes that a node has sent to others by then."""
    node_of = {rank: node for node, ranks in enumerate(run.nodes) for rank in ranks}
    sent = [
        (passage.last, passage.nbytes)
        for its in run.ranks.values()
        for rounds in its.rounds.values()
        for taken in rounds
        for passage in taken.sent
        if node_of[passage.peer] != node_of[its.rank]
    ]
    steps = (step for its in run.ranks.values() for step in its.main)
    sent += [(step.parts[-1][2], step.host_bytes) for step in steps if step.parts]
    times, nbytes = np.array([(0.0, 0.0), *sorted(sent)]).T
    return times, np.cumsum(nbytes) / 1e6 / len(run.nodes)
