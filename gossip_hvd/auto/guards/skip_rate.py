"""Finds that a script skips more steps under gossip than it has under all-reduce.

A node's own gradient is longer than the mean of all, so a limit of the norm that was tuned under
all-reduce may reject most steps. ``method="auto"`` then returns to all-reduce.
"""

from __future__ import annotations

import math
from collections import deque

from gossip_hvd.auto.findings import SKIPPED_STEPS, Finding
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.engine import Engine

WINDOW = 100
"""So many of the last reductions are compared, of each kind."""

FEWEST = 4
"""A job that is resumed under gossip takes so many reductions for those before it."""

EXCESS = 3
"""So many skips beyond what chance explains are a finding."""


class SkipRate:
    """Counts the gradient reductions of one model on one rank that no step has followed."""

    def __init__(self) -> None:
        self._before: deque[bool] = deque(maxlen=WINDOW)
        self._gossiped: deque[bool] = deque(maxlen=WINDOW)
        self._last: deque[bool] | None = None  # where the last reduction is to be counted
        self._has_stepped = self._has_ever_stepped = self._has_found = False

    def stepped(self) -> None:
        """Note that the optimizer has used the gradients of the last reduction."""
        self._has_stepped = self._has_ever_stepped = True

    def reduced(self, engine: Engine, *, gossips: bool, counts: bool) -> None:
        """Count the last reduction, and tell the tuner if too many had no step.

        Args:
            engine: the model's.
            gossips: whether the new gradients are the node's own.
            counts: False if all-reduce would skip their step too, or this rank is out of data.
        """
        if self._last is not None and self._has_ever_stepped:  # A loss scale begins too high.
            self._last.append(not self._has_stepped)
        is_skipped_in_gossip = self._last is self._gossiped and not self._has_stepped
        if is_skipped_in_gossip and not self._has_found and self._is_too_often():
            self._has_found = True
            tuner_of(engine).take_finding(Finding(SKIPPED_STEPS, engine.reductions, self._reason()))
        kind = self._gossiped if gossips and len(self._before) >= FEWEST else self._before
        self._last, self._has_stepped = kind if counts else None, False

    def _is_too_often(self) -> bool:
        """Test two proportions, with a margin of two standard deviations."""
        count, rate = len(self._gossiped), sum(self._before) / len(self._before)
        variance = count * rate * (1 - rate) * (1 + count / len(self._before))
        return sum(self._gossiped) >= count * rate + 2 * math.sqrt(variance) + EXCESS

    def _reason(self) -> str:
        return (
            f"the script has skipped {sum(self._gossiped)} of {len(self._gossiped)} steps under "
            f"gossip, where gradients have larger norms, and {sum(self._before)} of "
            f"{len(self._before)} before"
        )
