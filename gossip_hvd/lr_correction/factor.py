"""Computes the factor for the learning rate from the samples of all nodes, and says when.

    r = √( mean |gᵢ|² / |mean gᵢ|² )     by which all-reduce's gradient is smaller than a node's
    c = min(r, 1 / k)                    by which it is clipped less, if nodes clip by the factor k
    f = rᵖ c¹⁻ᵖ                          with p = 1 for Adam, and p = 0 for SGD

For an optimizer whose steps have a fixed length, its steps take the place of the gᵢ.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.lr_correction.sample import SAMPLE

SHORTEST_INTERVAL, LONGEST_INTERVAL = 2, 32
"""Steps between two measurements. The factor changes quickly only at the start of a run."""

SMOOTHING = 0.5
"""The weight of a new measurement in the moving average of 1 / f²."""

ROUNDING = 3e-3
"""By how much 16-bit gradients may change the logarithm of a factor that all nodes have applied."""


def is_measured(step: int) -> bool:
    """Return True for the steps 2, 4, …, 16, 20, …, 32, 40, …, and from 128 on for every 32nd."""
    an_eighth = 1 << max(0, step.bit_length() - 3)
    return step > 0 and step % min(max(an_eighth, SHORTEST_INTERVAL), LONGEST_INTERVAL) == 0


def updated_factor(
    factor: float | None, messages: Sequence[bytes], shares: Sequence[float] = ()
) -> float | None:
    """Return the moving average after one more measurement; None as long as none has been valid.

    Args:
        factor: the last result, or None at first.
        messages: that of each node, from ``pack_sample``. If one is missing, nothing changes.
        shares: by which the nodes count in the mean of their weights; empty if they count equally.
    """
    measured = _measured_factor(np.frombuffer(b"".join(messages), SAMPLE), shares)
    if measured is None:
        return factor
    old = (factor or measured) ** -2
    smoothed = old + SMOOTHING * (measured**-2 - old)
    return round(float(smoothed**-0.5), 2)


def _measured_factor(samples: Array, shares: Sequence[float]) -> float | None:
    weights = np.array(shares or [1 / len(samples)] * len(samples))
    directions = samples["directions"].astype(np.float64)  # by node, tensor and value
    lengths = np.linalg.norm(directions, axis=2)
    directions /= np.where(lengths > 0, lengths, 1)[:, :, None]
    mean_square = weights @ (lengths > 0)
    importance = samples["importance"][0] * (mean_square > 0)
    if not (samples["clipping"].all() and importance.any()):
        return None
    mean_square[mean_square == 0] = 1
    square_of_mean = np.square(np.tensordot(weights, directions, 1)).sum(axis=1)
    agreement = np.average(square_of_mean / mean_square, weights=importance)
    r = np.clip(agreement, weights @ weights, 1) ** -0.5
    p = np.average(weights @ samples["normalization"] / mean_square, weights=importance)
    k = _mean_clipping(samples["clipping"].astype(np.float64), weights)
    c = np.clip(1 / k, 1, r)
    return float(r**p * c ** (1 - p))


def _mean_clipping(factors: Array, weights: Array) -> float:
    """Return the nodes' mean factor of clipping; 1 if they have only scaled their gradients.

    Clipping gives each node another factor. A constant is the same on all, and the scales of a
    dynamic loss scaler differ by powers of two.
    """
    exponents = np.log2(factors / factors[0])
    is_clipped = np.abs(exponents - np.rint(exponents)).max() > ROUNDING
    return float(weights @ factors) if is_clipped else 1.0
