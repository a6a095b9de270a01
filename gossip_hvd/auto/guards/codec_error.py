"""Estimates from samples of gradients whether an all-reduce has too few bits for a job.

The batches put noise into the mean gradient anyway. A quantizer does no harm while its error is
small against that noise. So its *excess* is that of the sampled tensor in which this is largest:

    Σ w (quantized mean − exact mean)² / Σ w (variance of the mean)

An optimizer such as Adam divides each value by its RMS, and so w = 1 / RMS²; under SGD, w = 1. The
variance is that between the nodes, less what persists of each node's deviation, so that sorted data
do not count as noise. The plain relative error tells nothing: in 4 bits it is the same for a
transformer, which loses nothing, and for raw features under Adam, whose loss doubles.

A normalized codec begins without a running RMS, so its first step has the error of a plain one.
Adam's second moment keeps that error for hundreds of steps, in which the small values then learn
more slowly. So a part of it counts too.

An error also adds to Adam's second moment, and so shortens its steps. That costs nothing once the
noise limits the loss. It does while the mean gradient stands out of the noise, which in a fit
without noisy labels is the whole run. So a codec must also wait until its *slowdown* is small:

    mean (error² / RMS²) · min(1/2, signal) ,      signal = 1 − Σ w noise / Σ w (exact mean)²

Samples are whole blocks of neighbouring values, with the axes step, node, tensor and value.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import BLOCK
from gossip_hvd.compression.codec import Codec, key_of
from gossip_hvd.compression.normalized import LARGEST, Normalized, stored_squares

LIMIT, PROOF = 0.5, 0.4
"""An excess above the first has cost accuracy in the jobs of ``benchmarks.error_check``. One below
the second shows that a codec fits."""

SLOWDOWN = 0.025
"""A codec fits only below this. Five levels then wait for a signal of about a quarter."""

RECENT = 3
"""The signal is that of so many of the latest sampled steps."""

LEAST_NOISE = 1 / 3
"""The noise counts as at least this part of RMS². Where the nodes nearly agree, an error that is
small against the gradient itself has cost little, and it shrinks as the gradient does."""

LARGEST_SHARE = 16.0
"""The most error² that one value can have, in units of its RMS²: by then it hardly learns at all.
Of such a share s it counts log(1 + s), so that a few dying units do not outweigh their tensor."""

WINDOW, HISTORY = 8, 32
"""The errors are those of so many of the latest sampled steps; the RMS also remembers earlier ones,
as Adam does."""

UNEVEN = 2.0
"""The weight of a plain codec's error under Adam: it falls on a few values, which stop learning."""

FIRST_STEP = 1 / 64
"""The weight of the error that a normalized codec has in its first step."""

ROUNDINGS = 64
"""Each value is rounded about so often, over all steps and nodes. Random rounding seldom moves a
small value, and then far, so fewer roundings would miss its error."""

FEWEST_GRADIENTS, FEWEST_VALUES = 6, 16
"""A value with fewer samples that are not zero gets the RMS of its block. A tensor counts if so
many of its values have a sample."""

FP16_STEP, FP16_LARGE = 2.0**-24, 65504 / 16
"""float16's smallest number, and a sum that leaves little room for larger ones."""


class GradientSamples:
    """The same values of all nodes' gradients in some steps.

    Args:
        samples: all finite, and of at most ``HISTORY`` steps.
        is_linear: whether the optimizer's step is proportional to the gradient.
    """

    def __init__(self, samples: Array, *, is_linear: bool) -> None:
        # All steps count alike, whatever their loss scale.
        _, exponents = np.frexp(
            [np.median(abs(one[one != 0])) if one.any() else 1 for one in samples]
        )
        gradients = np.ldexp(samples, -exponents[:, None, None, None])
        remembered, gradients = np.mean(gradients.mean(axis=1) ** 2, axis=0), gradients[-WINDOW:]
        (steps, nodes, *_), mean = gradients.shape, gradients.mean(axis=1, keepdims=True)
        noise = (gradients - mean).var(axis=0, ddof=1).sum(axis=0) / nodes / (nodes - 1)
        squares = np.maximum(np.mean(mean**2, axis=(0, 1)), noise)
        seen = np.count_nonzero(gradients, axis=(0, 1))
        is_rare = seen < FEWEST_GRADIENTS
        self._squares = squares = np.where(is_rare, _block_means(squares), squares)
        tolerated = np.maximum(np.where(is_rare, _block_means(noise), noise), LEAST_NOISE * squares)
        self._is_counted = (seen > 0) & (np.count_nonzero(seen, axis=1) >= FEWEST_VALUES)[:, None]
        self._units = np.where(self._is_counted & (not is_linear), squares.clip(remembered), 1.0)
        self._tolerated, self._is_linear = self._is_counted * tolerated / self._units, is_linear
        self._signal = _signal(gradients, self._is_counted)
        self._shares: dict[tuple[Codec, Codec], Array] = {}
        self._gradients = np.tile(gradients, (math.ceil(ROUNDINGS / steps / nodes), 1, 1, 1))
        self._mean = self._gradients.mean(axis=1, keepdims=True)

    def excess(self, there: Codec, back: Codec) -> float:
        """Return that of the codecs for gradients and for their mean; NaN if nothing is known."""
        if not self._is_counted.any():
            return math.nan
        counted = self._is_counted.any(axis=1)
        errors = (self._is_counted * self._weighted_error(there, back)).sum(axis=1)[counted]
        weight = 1.0 if self._is_linear or isinstance(there, Normalized) else UNEVEN
        return weight * float(np.max(errors / self._tolerated.sum(axis=1)[counted]))

    def slowdown(self, there: Codec, back: Codec) -> float:
        """Return that of the codecs; 0 for an optimizer that divides by no second moment."""
        if self._is_linear or not self._is_counted.any():
            return 0.0
        errors = self._weighted_error(there, back)[self._is_counted]
        return float(errors.clip(max=1).mean() * min(0.5, self._signal))

    def fits(self, there: Codec, back: Codec) -> bool:
        """Return whether these samples show that the codecs cost no accuracy."""
        return self.excess(there, back) < PROOF and self.slowdown(there, back) < SLOWDOWN

    def _weighted_error(self, there: Codec, back: Codec) -> Array:
        """Return w (quantized mean − exact mean)² of each value."""
        if (there, back) not in self._shares:
            blocks = self._mean.reshape(len(self._mean), len(self._squares), -1, BLOCK)
            has_history = blocks.any(axis=3).all(axis=0).repeat(BLOCK, axis=1)  # see ``Normalized``
            error = self._error(there, back, has_history * self._squares)
            if isinstance(there, Normalized) and not self._is_linear:
                error += FIRST_STEP * self._error(there, back, 0 * self._squares)
            shares = np.log1p(np.minimum(error / self._units, LARGEST_SHARE))
            self._shares[there, back] = error if self._is_linear else shares
        return self._shares[there, back]

    def _error(self, there: Codec, back: Codec, squares: Array) -> Array:
        """Return the mean squared error of each value, given the running mean squares."""
        received = _quantized(there, self._gradients, squares)
        received[:, 0] = self._gradients[:, 0]  # An owner does not quantize its own gradient.
        result = _quantized(back, received.mean(axis=1, keepdims=True), squares)
        error: Array = np.mean((result - self._mean) ** 2, axis=(0, 1))
        return error


def _signal(gradients: Array, is_counted: Array) -> float:
    """Return the part of the latest mean gradients' squares that is not the batches' noise."""
    steps, nodes, *_ = gradients.shape
    mean = gradients.mean(axis=1, keepdims=True)
    deviations = gradients - mean
    deviations -= deviations.mean(axis=0)
    noise = (deviations[-RECENT:] ** 2).sum(axis=(0, 1)) / nodes / (nodes - 1) * steps / (steps - 1)
    squares, sizes = (mean[-RECENT:] ** 2).sum(axis=(0, 1)), (gradients**2).sum(axis=(0, 1))
    weights = np.divide(is_counted, sizes, out=np.zeros_like(sizes), where=sizes > 0)
    total = np.sum(weights * squares)
    return max(0.0, float(1 - np.sum(weights * noise) / total)) if total else 0.0


def _quantized(codec: Codec, values: Array, squares: Array) -> Array:
    codec = codec.fitted([Chunk(0, 0, 0, 4 * values.size, "float32")])
    stored = np.broadcast_to(stored_squares(squares.clip(max=LARGEST**2)), values.shape).ravel()
    found = codec.quantized(values.ravel(), key_of(0, values.shape[1], 0), 0, np.array(stored))
    return found.reshape(values.shape).astype(np.float64)


def _block_means(values: Array) -> Array:
    means: Array = values.reshape(len(values), -1, BLOCK).mean(axis=2).repeat(BLOCK, axis=1)
    return means


def why_not_fp16(
    samples: Array,
    sizes: Sequence[int],
    ranks: int,
    *,
    is_linear: bool,
    divides_first: bool = False,
) -> str:
    """Return a clause if the gradients leave the range of float16; empty if they do not.

    Args:
        samples: with their loss scale; some are not zero.
        sizes: the numbers of values of the whole tensors.
        ranks: whose gradients are summed, perhaps after a division by their number.
        is_linear: whether the optimizer's step is proportional to the gradient.
        divides_first: whether that division is certain, so that no sum exceeds its largest term.
    """
    if (largest := (1 if divides_first else ranks) * np.abs(samples).max()) > FP16_LARGE:
        return f"sums of gradients reach {largest:.2g}, which may overflow in fp16"
    squares = np.mean(samples**2, axis=(0, 1))
    weights = (squares > 0) * np.array(sizes)[:, None]
    if is_linear:
        squares = np.full_like(squares, np.average(squares, weights=weights))
    share = np.average(squares < (max(4, ranks) * FP16_STEP) ** 2, weights=weights)
    return f"{share:.0%} of the gradients are too small for fp16" if share > LIMIT / 4 else ""
