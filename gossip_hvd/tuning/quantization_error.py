"""Estimates from samples of gradients whether an all-reduce has too few bits for a job.

The batches put noise into the mean gradient anyway. A quantizer does no harm while its error is
small against that noise, so its *excess* is

    Σ w (quantized mean − exact mean)² / Σ w (variance of the mean)

An optimizer such as Adam divides each value by its RMS, and so w = 1 / RMS²; under SGD, w = 1. The
variance is that between the nodes, less what persists of each node's deviation, so that sorted data
do not count as noise. The plain relative error tells nothing: in 4 bits it is the same for a
transformer, which loses nothing, and for raw features under Adam, whose loss doubles.

Samples are whole blocks of neighbouring values, with the axes step, node, tensor and value.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import BLOCK
from gossip_hvd.compression.codec import Codec, key_of
from gossip_hvd.compression.normalized import stored_squares

LIMIT = 0.5
"""A larger excess has cost accuracy in all jobs that were simulated."""

LEAST_NOISE = 1 / 3
"""The noise counts as at least this part of RMS². Where the nodes nearly agree, an error that is
small against the gradient itself has cost little, and it shrinks as the gradient does."""

LARGEST_SHARE = 16.0
"""The most that one value counts, in units of its RMS²: Adam's RMS grows with a larger error."""

FEWEST_GRADIENTS, FEWEST_VALUES = 8, 32
"""A value counts if so many of its samples are not zero, and a verdict needs so many values."""

FP16_SMALL, FP16_LARGE = 2.0**-22, 65504 / 16
"""Four steps of float16's smallest numbers, and a sum that leaves little room for larger ones."""


class GradientSamples:
    """The same values of all nodes' gradients in some steps.

    Args:
        samples: all finite.
        sizes: the numbers of values of the whole tensors.
        is_linear: whether the optimizer's step is proportional to the gradient.
    """

    def __init__(self, samples: Array, sizes: Sequence[int], *, is_linear: bool) -> None:
        # All steps count alike, whatever their loss scale.
        _, exponents = np.frexp(
            [np.median(abs(one[one != 0])) if one.any() else 1 for one in samples]
        )
        self._gradients = gradients = np.ldexp(samples, -exponents[:, None, None, None])
        self._mean, nodes = gradients.mean(axis=1, keepdims=True), gradients.shape[1]
        self._noise = (gradients - self._mean).var(axis=0, ddof=1).sum(axis=0) / nodes / (nodes - 1)
        self._squares = np.maximum(np.mean(self._mean**2, axis=(0, 1)), self._noise)
        is_counted = np.count_nonzero(gradients, axis=(0, 1)) >= FEWEST_GRADIENTS
        is_counted &= self._noise > 1e-12 * self._squares
        self._tolerated = np.maximum(self._noise, LEAST_NOISE * self._squares)
        self._weights, self._is_linear = is_counted * np.array(sizes)[:, None], is_linear

    def excess(self, there: Codec, back: Codec) -> float:
        """Return that of the codecs for gradients and for their mean; 0 if too little is known."""
        if np.count_nonzero(self._weights) < FEWEST_VALUES:
            return 0.0
        received = self._quantized(there, self._gradients)
        received[:, 0] = self._gradients[:, 0]  # An owner does not quantize its own gradient.
        result = self._quantized(back, received.mean(axis=1, keepdims=True))
        error, noise = np.mean((result - self._mean) ** 2, axis=(0, 1)), self._tolerated
        if not self._is_linear:
            squares = np.where(self._weights, self._squares, 1)
            error, noise = np.minimum(error / squares, LARGEST_SHARE), noise / squares
        return float(np.sum(self._weights * error) / np.sum(self._weights * noise))

    def _quantized(self, codec: Codec, values: Array) -> Array:
        by_tensor = np.moveaxis(values, 2, 0)  # Then no block has values of two tensors.
        blocks = self._mean.reshape(len(self._mean), len(by_tensor), -1, BLOCK)
        has_history = blocks.any(axis=3).all(axis=0).repeat(BLOCK, axis=1)  # as in ``Normalized``
        squares = np.broadcast_to((has_history * self._squares)[:, None, None], by_tensor.shape)
        codec = codec.fitted([Chunk(0, 0, 0, 4 * values.size, "float32")])
        key = key_of(0, values.shape[1], 0)
        found = codec.quantized(by_tensor.ravel(), key, 0, stored_squares(squares.ravel()))
        return np.moveaxis(found.reshape(by_tensor.shape), 0, 2).astype(np.float64)


def why_not_fp16(samples: Array, sizes: Sequence[int], ranks: int, *, is_linear: bool) -> str:
    """Return a clause if the gradients leave the range of float16; empty if they do not.

    Args:
        samples: of one node or of the mean, with their loss scale; they lack the axis of nodes.
        sizes: the numbers of values of the whole tensors.
        ranks: whose gradients are summed.
        is_linear: whether the optimizer's step is proportional to the gradient.
    """
    if (largest := ranks * np.abs(samples).max()) > FP16_LARGE:
        return f"sums of gradients reach {largest:.2g}, which may overflow in fp16"
    squares = np.mean(samples**2, axis=0)
    weights = (squares > 0) * np.array(sizes)[:, None]
    if np.count_nonzero(weights) < FEWEST_VALUES:  # They may have been rounded to zero.
        return "nearly all sampled gradients are zero, and may be too small for fp16"
    if is_linear:
        squares = np.full_like(squares, np.average(squares, weights=weights))
    share = np.average(squares < FP16_SMALL**2, weights=weights)
    return f"{share:.0%} of the gradients are too small for fp16" if share > LIMIT / 4 else ""
