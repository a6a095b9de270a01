"""Warns if the shared model of the sparse recipe overshoots: it takes its own moves back.

While a longer step would help, a weight that has moved in one stretch of steps tends to move the
same way in the next. If the learning rate, the gain and the lead together are too much, it tends to
move back. That costs loss at a tuned learning rate, but hardly at a cautious one, and the sign does
not tell which the user has. All nodes have the same shared model, so rank 0 reads only its own.
"""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Callable

import numpy as np

from gossip_hvd.buffer.mixing import Array

STRETCH = 20
"""The steps between two samples: four turns of each weight, and twice the lag of usual momentum."""

WINDOW = 5
"""How many of the latest pairs of stretches are averaged."""

FEWEST_MOVED = 1000
"""With fewer sampled weights that have moved in both stretches, a pair says too little."""

MOST_REVERSED = 0.57
"""The largest part of these weights that may move back; chance gives a half."""


class Overshoot:
    """Follows a sample of the shared model.

    Args:
        warn: takes a topic and a text.

    Attributes:
        most_reversed: the largest part of the weights that has moved back in any window so far.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._samples: deque[Array] = deque(maxlen=3)
        self._reversed: deque[float] = deque(maxlen=WINDOW)
        self.most_reversed = 0.0

    def add_sample(self, step: int, shared: Array, version: int) -> None:
        """Take the sample of every ``STRETCH``-th step, with the version of the run's rule."""
        if self._samples and self._samples[0].size != shared.size:
            self._samples.clear()  # The nodes or the trained parameters have changed.
        self._samples.append(shared)
        if len(self._samples) < 3:
            return
        with np.errstate(invalid="ignore"):
            earlier, later = np.sign(np.diff(np.stack(self._samples), axis=0))
        back = np.count_nonzero(earlier * later < 0)
        moved = back + np.count_nonzero(earlier * later > 0)
        if moved < FEWEST_MOVED:
            self._reversed.clear()
            return
        self._reversed.append(back / moved)
        if len(self._reversed) < WINDOW:
            return
        part = statistics.fmean(self._reversed)
        self.most_reversed = max(self.most_reversed, part)
        if part > MOST_REVERSED:
            self._warn("overshoot", _describe(step, part, version))


def _describe(step: int, part: float, version: int) -> str:
    remedy = "lower the rate"
    if version == 2:
        remedy = "use version=3 of the rule, as --same-batch does, or lower the rate"
    return (
        f"the sparse recipe overshoots: before step {step}, {part:.0%} of the weights that moved "
        f"in {STRETCH} steps moved back in the next {STRETCH}. With a cautious learning rate that "
        f"does no harm. If yours is tuned for the batch of all machines, {remedy}."
    )
