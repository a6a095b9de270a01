"""Patterns of late machines: how long each node computes in each step."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

PATTERNS = ("none", "jitter", "pauses", "slow")

JITTER_SIGMA = 0.3
PAUSE_PROBABILITY = 0.05
PAUSE_FACTOR = 4.0
SLOW_FACTOR = 1.5


def delays(pattern: str, steps: int, nodes: int, seed: int = 0) -> NDArray[np.float64]:
    """Return the computation times as multiples of the base step, in the shape (steps, nodes).

    - "none": every step takes the base time.
    - "jitter": times are log-normal with a mean of 1 and vary by 30 %, as with batches of
      unequal length.
    - "pauses": one step in 20 takes four times as long, as with a data loader that stalls.
    - "slow": node 1 always runs at 2/3 of the speed of the others.
    """
    random = np.random.default_rng(seed)
    shape = (steps, nodes)
    if pattern == "none":
        return np.ones(shape)
    if pattern == "jitter":
        return random.lognormal(-(JITTER_SIGMA**2) / 2, JITTER_SIGMA, shape)
    if pattern == "pauses":
        return np.where(random.random(shape) < PAUSE_PROBABILITY, PAUSE_FACTOR, 1.0)
    if pattern == "slow":
        times = np.ones(shape)
        times[:, 1:2] = SLOW_FACTOR
        return times
    raise ValueError(f"The pattern of delays is one of {', '.join(PATTERNS)}, not {pattern!r}.")
