"""Packs what a node reports of one step into a message of fixed size.

The message holds directions only, as 8-bit integers. So it does not depend on a node's loss scale
or on its number of ranks, and its size does not depend on the model.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.sampling import STEP_TENSORS, STEP_VALUES
from gossip_hvd.engine.lr_correction.history import History
from gossip_hvd.engine.lr_correction.response import StepResponse

SAMPLE = np.dtype(
    [
        ("directions", "i1", (STEP_TENSORS, STEP_VALUES)),
        ("importance", "<f4", STEP_TENSORS),
        ("normalization", "<f4", STEP_TENSORS),
        ("clipping", "<f4"),
        ("renewal", "<f4"),
        ("forgetting", "<f4"),
        ("relative_step", "<f4"),
    ]
)
"""For each tensor: the direction of what the optimizer normalizes, which is the gradient or the
step; its weight in the mean over tensors; and the exponent p by which it is normalized.
``clipping`` is the factor by which the gradient was multiplied between backward and step.
``renewal`` and ``forgetting`` are means over the tensors' ``History``; zero if it is not known.
``relative_step`` is from ``relative_step_size``; zero unless ``drift_correction`` limits f."""

NO_SAMPLE = bytes(SAMPLE.itemsize)
"""The message of a node that has skipped the step, or whose values are not finite."""

PARALLEL = 0.999
"""The least cosine between a gradient and the same gradient after clipping by its norm."""

DISTRUST = 0.3
"""A trial is left out if it finds an exponent that is so much lower than a new optimizer's. It has
then scaled a part of the state that does not follow the gradients, such as Adadelta's steps."""

SHORTER = 0.8
"""A gradient that has less of its length left was made much shorter."""


def pack_sample(
    gradients: Array,
    used: Array,
    steps: Array,
    sizes: Sequence[int],
    responses: Sequence[StepResponse],
    history: History | None = None,
    *,
    relative_step: float = 0.0,
) -> bytes:
    """Return a node's message; the arrays have a row of sampled values for each tensor.

    Args:
        gradients: as backward and the average over the node have left them, without a loss scale.
        used: the gradients that the optimizer steps with, after any clipping.
        steps: the changes of the weights by the optimizer.
        sizes: the number of values of each whole tensor.
        responses: how a new optimizer steps each tensor.
        history: how the running one does, as far as that could be measured.
        relative_step: the length of the step without the factor, relative to the weights.
    """
    if not np.isfinite([gradients, used, steps]).all():
        return NO_SAMPLE
    sample, count = np.zeros((), SAMPLE), len(sizes)
    # One huge table must not outweigh all layers, of which only a few are sampled.
    importance = np.minimum(sizes, np.median(sizes))
    is_normalized = [not response.is_linear for response in responses]
    if any(is_normalized):  # Its other tensors get no correction.
        importance *= is_normalized
    sample["importance"][:count] = importance
    for row, response in enumerate(responses):
        values = steps[row] if response.has_fixed_length else used[row]
        if values.any() and used[row].any():
            direction = np.rint(127 * values / np.abs(values).max())
            sample["directions"][row, : len(values)] = direction
            sample["normalization"][row] = response.normalization_at(_root_mean_square(used[row]))
    sample["clipping"] = _clipping_factor(gradients, used)
    sample["relative_step"] = relative_step
    if history is not None:
        p = sample["normalization"][:count]
        is_trusted = history.normalization > p - DISTRUST
        np.copyto(p, history.normalization, where=is_trusted)
        if (known := is_trusted & np.isfinite(history.renewal) & (importance > 0)).any():
            shares = np.nan_to_num([history.renewal, history.forgetting])[:, known]
            renewal, forgetting = np.average(shares, axis=1, weights=importance[known])
            sample["renewal"], sample["forgetting"] = max(renewal, 1e-9), forgetting
    return sample.tobytes()


def relative_step_size(steps: Array, weights: Array) -> float:
    """Return |step| / |weights| in the lower quartile of the tensors that moved; 0 if none did.

    Tensors that begin at zero, as half of LoRA's do, have a large ratio at any learning rate.
    The quartile ignores them.
    """
    lengths, sizes = np.linalg.norm([steps, weights], axis=2)
    has_moved = (lengths > 0) & (sizes > 0) & np.isfinite(lengths)
    ratios = lengths[has_moved] / sizes[has_moved]
    return float(np.quantile(ratios, 0.25)) if ratios.size else 0.0


def is_bent(gradients: Array, used: Array) -> bool:
    """Return whether gradients were made much shorter, and not by one number for each tensor.

    Clipping by value or by rows does that. A mask does not count.
    """
    before, after = np.linalg.norm([gradients * (used != 0), used], axis=2)
    overlaps = np.sum(gradients * used, axis=1)
    return bool(((overlaps < PARALLEL * before * after) & (after < SHORTER * before)).any())


def _root_mean_square(values: Array) -> float:
    return float(np.sqrt(np.mean(np.square(values))))


def _clipping_factor(gradients: Array, used: Array) -> float:
    """Return the mean of |used| / |gradient| over tensors; 1 if a direction has changed too."""
    before, after = np.linalg.norm([gradients, used], axis=2)
    overlaps = np.sum(gradients * used, axis=1)
    present = (before > 0) & (after > 0)
    if not present.any() or (overlaps < PARALLEL * before * after).any():
        return 1.0
    return float(np.mean(after[present] / before[present]))
