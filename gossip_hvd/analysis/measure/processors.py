"""Measures how much slower ranks are because they share processors and memory."""

from __future__ import annotations

import time

import numpy as np

from gossip_hvd.analysis.measure.team import Team

ELEMENTS = 1 << 20
"""Of the array that is copied: more than a cache holds."""

TRIALS = 5
"""The fastest of so many counts."""


def sharing(team: Team) -> float:
    """How many times longer the same work takes if all ranks do it, not rank 0 alone.

    The work is Python code and copies, as in a round of gossip.
    """
    alone = 0.0
    if team.world.rank == 0:
        alone = _work()
    alone = team.longest(alone)
    return max(1.0, team.longest(_work()) / alone)


def _work() -> float:
    """Seconds of a little work."""
    source, target = np.ones(ELEMENTS), np.zeros(ELEMENTS)
    found = []
    for _ in range(TRIALS):
        begin = time.perf_counter()
        np.copyto(target, source)
        sum(range(200_000))
        found.append(time.perf_counter() - begin)
    return min(found)
