"""Says whether a training loop is regular enough for a part of its gradients to come late.

An *upset* is a gradient that has no step or is not finite, or a matrix that begins or ceases to
have one. A late part could then reach the wrong step, or none. So rounds overlap only after some
calm ones. If the loop itself makes an upset soon after that, it may do so again, and more are
needed from then on.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

RARE = 100
"""Calm rounds after which an upset, and the late part that it may cost, changes nothing."""


class Calm:
    """The upsets of one model; all nodes count the same ones.

    Args:
        warm_up: calm rounds that are needed at first.
        matrices: how many have a late part.

    Attributes:
        rounds: two numbers: calm rounds in a row, and how many are needed.
        trained: which matrices had a gradient in the last round.
    """

    def __init__(self, warm_up: int, matrices: int) -> None:
        self.warm_up = warm_up
        self.rounds, self.trained = np.array([0, warm_up], np.int64), np.zeros(matrices, bool)

    @property
    def overlaps(self) -> bool:
        """Whether the step of the last round goes on without the late mean."""
        return bool(self.rounds[0] >= self.rounds[1])

    def count(self, trained: Sequence[bool], *, stepped: bool, finite: bool) -> None:
        """Count a round; ``stepped`` is about the gradient before it."""
        calm, needed = self.rounds.tolist()
        regular = stepped and np.array_equal(trained, self.trained)
        if finite and not regular and needed <= calm < RARE:
            needed = calm + self.warm_up
        self.rounds[...] = calm + 1 if regular and finite else 0, needed
        self.trained[...] = trained
