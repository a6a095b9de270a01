"""Computes the factor for the learning rate from the samples of all nodes, and says when.

    r = √( mean |gᵢ|² / |mean gᵢ|² )     by which all-reduce's gradient is smaller than a node's
    c = min(r, 1 / k)                    by which it is clipped less, if nodes clip by the factor k
    f = rᵖ c¹⁻ᵖ                          with p = 1 for Adam, and p = 0 for SGD

For an optimizer whose steps have a fixed length, its steps take the place of the gᵢ.

An optimizer that remembers the size of its gradients divides by their history, not by the present
one. So the job also averages 1 / r² as the optimizer averages g², with the measured share w of each
new gradient:

    ρ ← ρ + w (1 / r² − ρ)               all-reduce's second moment over a node's

ρ^(−1/2) takes the place of r if the history is not the nodes' own, as after a checkpoint of
all-reduce, where ρ begins at 1; and as far as the history outweighs the present gradients.

The replicas are a few of a node's steps apart, so f also multiplies their distance. At a high
learning rate that costs more than the longer steps gain. ``drift_correction`` therefore sets

    f ← min(f, max(1, L / s))            where s = |step| / |weights| on a node, without f
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.lr_correction.sample import SAMPLE

SHORTEST_INTERVAL, LONGEST_INTERVAL = 2, 32
"""Steps between two measurements. The factor changes quickly only at the start of a run."""

SMOOTHING = 0.5
"""The weight of a new measurement in the moving averages of 1 / r² and 1 / c²."""

LONGEST_RELATIVE_STEP = 0.04
"""L; it was chosen with the tuning seeds of ``benchmarks/studies/drift_correction.py``."""

ROUNDING = 3e-3
"""By how much 16-bit gradients may change the logarithm of a factor that all nodes have applied."""

EQUAL = 1e-6
"""Clipping by the norms of two gradients hardly ever gives factors that are so close."""

OWN_SIZES = 0.7, 4.0
"""A history that the job finds counts as a node's own if it is so many times as large as the
node's present gradients would make it. That of all-reduce is about r² times smaller."""

OUTWEIGHS = 2.0
"""A history that is so many times larger than the present gradients would make it has its own r."""

KNOWN_AS_OWN = -1.0
"""``Estimate.inherited`` after a change of nodes, if their history was their own before it."""


class Estimate(NamedTuple):
    """The factor, and what the next measurement needs of the earlier ones.

    Attributes:
        factor: f; 0 as long as no measurement has been valid.
        recent: the moving average of 1 / r².
        remembered: ρ.
        clipping: the moving average of 1 / c².
        constant: by which the script multiplies all gradients after backward; 0 if not known.
        inherited: 1 if the optimizer's history was not the nodes' own, otherwise 0.
    """

    factor: float = 0.0
    recent: float = 1.0
    remembered: float = 1.0
    clipping: float = 1.0
    constant: float = 0.0
    inherited: float = 0.0

    def among_other_nodes(self) -> Estimate:
        """Return what still holds after nodes are lost or have joined: that a history is own."""
        is_own = not self.inherited if self.factor else self.inherited == KNOWN_AS_OWN
        return Estimate(inherited=KNOWN_AS_OWN if is_own else 0.0)


def is_measured(step: int) -> bool:
    """Return True for the steps 2, 4, …, 16, 20, …, 32, 40, …, and from 128 on for every 32nd."""
    an_eighth = 1 << max(0, step.bit_length() - 3)
    return step > 0 and step % min(max(an_eighth, SHORTEST_INTERVAL), LONGEST_INTERVAL) == 0


def last_measured(step: int) -> int:
    """Return the latest measured step up to this one; 0 if there is none."""
    return next((one for one in range(step, 0, -1) if is_measured(one)), 0)


def updated_estimate(
    old: Estimate, messages: Sequence[bytes], step: int, shares: Sequence[float] = ()
) -> Estimate:
    """Return the estimate after one more measurement.

    Args:
        old: the last result, or ``Estimate()`` at first.
        messages: that of each node, from ``pack_sample``. If one is missing, nothing changes.
        step: the measured one, counted from where the measurements began.
        shares: by which the nodes count in the mean of their weights; empty if they count equally.
    """
    samples = np.frombuffer(b"".join(messages), SAMPLE)
    weights = np.array(shares or [1 / len(samples)] * len(samples))
    if (measured := _ratio_and_exponent(samples, weights)) is None:
        return old
    r, p = measured
    multiples = samples["clipping"].astype(np.float64)
    constant = _constant_in(multiples, old.constant)
    c = np.clip(1 / _mean_clipping(multiples / (constant or 1), weights), 1, r)
    smoothing = SMOOTHING if old.factor else 1.0
    recent = old.recent + smoothing * (r**-2 - old.recent)
    clipping = old.clipping + smoothing * (c**-2 - old.clipping)

    remembered, inherited, ratio = recent, max(0.0, old.inherited), recent
    if samples["renewal"].all():
        w, forgetting = weights @ samples["renewal"], weights @ samples["forgetting"]
        may_be_inherited = w * step < 0.5 and old.inherited != KNOWN_AS_OWN
        if old.factor:
            renewed = min(SMOOTHING, w * (step - last_measured(step - 1)))
            remembered = old.remembered + renewed * (r**-2 - old.remembered)
        elif may_be_inherited and not OWN_SIZES[0] < forgetting / w < OWN_SIZES[1]:
            remembered, inherited = 1 + w * step * (r**-2 - 1), 1.0
        presence = 0.0 if inherited else min(1.0, OUTWEIGHS * w * step)
        ratio = remembered + presence * (recent - remembered)

    factor = float(ratio ** (-p / 2) * clipping ** ((p - 1) / 2))
    if relative_step := float(weights @ samples["relative_step"]):
        factor = min(factor, max(1.0, LONGEST_RELATIVE_STEP / relative_step))
    averages = map(float, (recent, remembered, clipping, constant, inherited))
    return Estimate(round(factor, 2), *averages)


def _ratio_and_exponent(samples: Array, weights: Array) -> tuple[float, float] | None:
    """Return r and p; None if a node has sent no sample, or no tensor has a gradient."""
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
    return float(r), min(1.0, float(p))


def _constant_in(multiples: Array, known: float) -> float:
    """Return by what all nodes multiply a gradient that they do not clip; 0 if that is not known.

    It shows if two nodes have not clipped in one step: their multiples are the largest, and equal.
    """
    second, largest = np.sort(np.append(multiples, 0))[-2:]
    if second > (1 - EQUAL) * largest:
        return float(largest)
    return known if largest < (1 + EQUAL) * known else 0.0


def _mean_clipping(factors: Array, weights: Array) -> float:
    """Return the nodes' mean factor of clipping; 1 if they have only scaled their gradients.

    Clipping gives each node another factor. A constant is the same on all, and the scales of a
    dynamic loss scaler differ by powers of two.
    """
    exponents = np.log2(factors / factors[0])
    is_clipped = np.abs(exponents - np.rint(exponents)).max() > ROUNDING
    return float(weights @ factors) if is_clipped else 1.0
