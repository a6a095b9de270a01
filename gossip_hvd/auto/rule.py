"""The rule by which one of several candidates is taken, and the thresholds that all advice shares.

A candidate's *cost* is the time of its step, multiplied by the steps that it needs for the same
loss. Candidates come in the order of preference, and the first one is taken whose cost is about the
lowest.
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


def select(costs: Mapping[T, float]) -> T:
    """Return the candidate to take, given their costs in the order of preference.

    Example:
        >>> from gossip_hvd.auto.rule import select
        >>> select({"float32": 1.0, "int8": 0.52, "int4": 0.50})
        'int8'
    """
    limit = TOLERANCE * min(costs.values())
    return next(one for one, cost in costs.items() if cost <= limit)


def is_notable(wait: float, compute: float) -> bool:
    """Whether a step without this wait would count as faster."""
    return wait > max((TOLERANCE - 1) * compute, BRIEF)
