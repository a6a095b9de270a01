"""Warns if the nodes' data differ so much that their gradients persistently disagree (non-IID).

With shuffled data, the difference between a node's gradient and the mean of all nodes is noise:
its direction in one step says nothing about a later step. If each node has classes or sources of
its own, the direction stays. So rank 0 correlates these differences between all pairs of recent
sampled steps. It uses the values that ``shared_updates.py`` collects, and sends nothing itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import numpy as np

from gossip_hvd.adapter.checks.sampling import Floats

FIRST, EARLIEST_WARNING = 4, 96
"""The first step that counts, and the first by which most pairs of steps are far apart in time."""

WINDOW = 20
"""How many of the latest sampled steps are compared."""

FEWEST_VALUES = 32
"""With fewer values that differ between the nodes, a sample is left out."""

CORRELATION = 0.05
"""The least mean correlation that counts. It is low, since replicas adapt to their own data."""

SIGNIFICANCE = 4.0
"""By how many standard errors the mean correlation must exceed zero."""


class DataSkew:
    """Compares the sampled gradients of all nodes, on rank 0.

    Args:
        method: its name, for the warning.
        warn: takes a topic and a text.

    Attributes:
        correlation: the mean over all pairs of the latest sampled steps; near 0 for shuffled data.
    """

    def __init__(self, method: str, warn: Callable[[str, str], None]) -> None:
        self._method, self._warn = method, warn
        self._directions: deque[Floats] = deque(maxlen=WINDOW)
        self.correlation = 0.0

    def add_sample(self, step: int, gradients: Floats) -> None:
        """Take the gradients of one step, by node, parameter and value, and warn if need be."""
        direction = _deviation_from_mean(gradients)
        if step < FIRST or np.count_nonzero(direction.any(axis=0)) < FEWEST_VALUES:
            return
        if self._directions and self._directions[0].size != direction.size:
            self._directions.clear()  # The nodes or the trained parameters have changed.
        self._directions.append(_normalized(direction.ravel(), axis=0))
        rows = np.stack(self._directions)
        pairs = (rows @ rows.T)[np.triu_indices(len(rows), 1)]
        self.correlation = float(pairs.mean()) if pairs.size else 0.0
        significant = pairs.sum() > SIGNIFICANCE * np.linalg.norm(pairs)
        if step >= EARLIEST_WARNING and self.correlation > CORRELATION and significant:
            self._warn(
                "data skew",
                "the nodes' data differ (non-IID): up to step "
                f"{step} their gradients have kept pulling in different directions (correlation "
                f"{self.correlation:.2f}; shuffled data give 0). With such data, method "
                f"{self._method!r} ends less accurate than all-reduce. Shuffle the data across the "
                'nodes if you can. Otherwise use recipe="accurate", with bits=4 on a slow link.',
            )


def _deviation_from_mean(gradients: Floats) -> Floats:
    """Each node's difference from the mean, with length 1 for every sampled value.

    A node's gradient is normalized first, since node sizes and loss scalers give it any length.
    """
    directions = _normalized(gradients, axis=2)
    return _normalized((directions - directions.mean(axis=0)).round(9), axis=0)


def _normalized(values: Floats, axis: int) -> Floats:
    lengths = np.linalg.norm(values, axis=axis, keepdims=True)
    found: Floats = values / np.where(lengths > 0, lengths, 1)
    return found
