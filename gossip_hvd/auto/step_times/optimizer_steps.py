"""Relates the optimizer's steps, of which messages speak, to the rounds that the engine counts."""

from __future__ import annotations

from collections import deque
from itertools import pairwise

KEPT = 10
"""So many of the last steps are compared."""


class OptimizerSteps:
    """A loop that reduces the gradients of every backward pass makes several rounds for a step."""

    def __init__(self) -> None:
        self._reductions: deque[int] = deque(maxlen=KEPT)

    def note(self, reductions: int) -> None:
        """Note that the optimizer steps after so many gradient reductions."""
        self._reductions.append(reductions)

    @property
    def count(self) -> int:
        """How many steps were noted, up to ``KEPT``."""
        return len(self._reductions)

    @property
    def rounds_in_one(self) -> int:
        """The rounds of a step; the fewest count, since a loss scaler skips some steps."""
        return min((b - a for a, b in pairwise(self._reductions) if b > a), default=1)
