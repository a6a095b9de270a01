"""Decides when a rank has been silent for too long, from the times between messages so far.

A rank sends heartbeats as long as it lives, also while it computes. The gaps between them depend on
the machine: if it is busy, they are long and vary. So a rank counts as lost when it has been silent
for longer than

    max(minimum, median + 10 · standard deviation)

of the latest gaps of all ranks. A slow rank still sends heartbeats, so it does not count as lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence, Set

import numpy as np

KEPT_GAPS = 256
"""The newest gaps, from which the patience is computed."""

UPDATE_AFTER = 16
"""The patience is computed again after this number of new gaps."""

DEVIATIONS = 10.0
"""A gap may exceed the median by this number of standard deviations."""


def patience_of(gaps: Sequence[float], minimum: float) -> float:
    """How long a rank may be silent.

    Args:
        gaps: times between two successive messages of one rank, from all ranks.
        minimum: the result is at least this; in the unit of the gaps.

    Example:
        >>> patience_of([0.5, 0.5, 0.5], minimum=5.0)
        5.0
        >>> patience_of([2.0, 4.0], minimum=5.0)
        13.0
    """
    if not gaps:
        return minimum
    return max(minimum, float(np.median(gaps) + DEVIATIONS * np.std(gaps)))


class Silence:
    """Remembers when the last message of each rank came.

    Args:
        minimum: see ``patience_of``.

    Attributes:
        patience: how long a rank may be silent now.
    """

    def __init__(self, minimum: float) -> None:
        self.patience = self._minimum = minimum
        self._heard: dict[int, float] = {}
        self._gaps: deque[float] = deque(maxlen=KEPT_GAPS)
        self._count = 0

    @property
    def ranks(self) -> Set[int]:
        """The ranks that are observed."""
        return self._heard.keys()

    def observe(self, rank: int, now: float) -> None:
        """Observe a rank from now on."""
        self._heard[rank] = now

    def message_from(self, rank: int, now: float) -> None:
        """Note that a message of this rank has come."""
        gap, self._heard[rank] = now - self._heard[rank], now
        if gap > self.patience:
            return  # This rank was lost for some time, so its gap does not show what is usual.
        self._gaps.append(gap)
        self._count += 1
        if self._count % UPDATE_AFTER == 0:
            self.patience = patience_of(self._gaps, self._minimum)

    def restart(self, now: float) -> None:
        """Measure all silences from now on; for a rank that was stopped and could not listen."""
        self._heard = dict.fromkeys(self._heard, now)

    def heard_since(self, since: float) -> frozenset[int]:
        """The ranks of which a message has come after this time."""
        return frozenset(rank for rank, heard in self._heard.items() if heard > since)

    def silent(self, now: float) -> frozenset[int]:
        """The ranks that have been silent for too long."""
        latest = now - self.patience
        return frozenset(rank for rank, heard in self._heard.items() if heard < latest)
