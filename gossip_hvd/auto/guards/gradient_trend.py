"""Tells from samples of gradients whether a job's loss falls without a floor.

Noise in the labels keeps the gradients at one size. Without it they shrink with the loss, and then
the differences between gossip's replicas can multiply that loss; see ``benchmarks.kinds``.
"""

from __future__ import annotations

from collections import deque

import numpy as np

from gossip_hvd.buffer.mixing import Array

SAMPLES = 8
"""A size is the geometric mean of so many sampled steps."""

SHRINKING = 5.0
"""The factor below their largest size at which gradients count as vanishing."""


class GradientTrend:
    """The sizes of each tensor's gradient, now and at their largest."""

    def __init__(self) -> None:
        self._logs: deque[Array] = deque(maxlen=SAMPLES)
        self._largest: Array = np.empty(0)

    def add(self, gradients: Array) -> bool:
        """Take a step's values by node, tensor and place; return whether most tensors' vanish."""
        sizes = np.sqrt(np.mean(gradients**2, axis=(0, 2)))
        if sizes.shape != self._largest.shape:  # Other parameters are trained.
            self._logs.clear()
            self._largest = np.full_like(sizes, -np.inf)
        if np.isfinite(sizes).all():
            self._logs.append(np.log(sizes.clip(min=np.finfo(np.float32).tiny)))
        if len(self._logs) < SAMPLES:
            return False
        now = np.mean(self._logs, axis=0)
        self._largest = np.maximum(self._largest, now)
        return bool(np.median(self._largest - now) > np.log(SHRINKING))
