"""The one rule by which options are chosen, before a job runs and while it does.

A candidate's *cost* is the time of its step, multiplied by the steps that it needs for the same
loss. Candidates come in the order of preference, and the first one is taken whose cost is about the
lowest. A job that already runs changes only to a candidate that is clearly faster than its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

TOLERANCE = 1.05
"""Costs that differ by less than this factor count as equal."""

BRIEF = 0.015
"""Seconds of a step that a running job cannot tell from noise. Fewer bits do not shorten an
exchange below this time either, since its messages then cost more than its bytes."""

LONG_WAIT = 0.5
"""A step waits long if it waits for more than this part of its computation."""

LATE_WAIT = 0.15
"""Nodes count as late if they lengthen a step by this part of its computation; below it, neither
one peer nor a delay could pay for its further steps. Only then is one peer a candidate."""


def select(costs: Mapping[T, float], present: T | None = None) -> T:
    """Return the candidate to take.

    Args:
        costs: of the candidates, in the order of preference.
        present: the one that a running job has; None before a job runs.

    Example:
        >>> from gossip_hvd.tuning.rule import select
        >>> costs = {"float32": 1.0, "int8": 0.52, "int4": 0.50}
        >>> select(costs), select(costs, present="int4")
        ('int8', 'int4')
    """
    noise = 0.0
    if present is not None:
        noise, now = BRIEF, costs[present]
        costs = {one: cost for one, cost in costs.items() if now > _equal_up_to(cost, noise)}
        if not costs:
            return present
    limit = _equal_up_to(min(costs.values()), noise)
    return next(one for one, cost in costs.items() if cost <= limit)


def is_notable(wait: float, compute: float) -> bool:
    """Whether a step without this wait would count as faster."""
    return compute + wait > _equal_up_to(compute, BRIEF)


def _equal_up_to(cost: float, noise: float) -> float:
    return max(TOLERANCE * cost, cost + noise)
