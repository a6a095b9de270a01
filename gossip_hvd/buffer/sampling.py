"""Chooses the few values of a model that the checks and ``lr_correction`` read."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.exact_tensors import is_vector_or_small

T = TypeVar("T")

VALUES = 16
"""Of each tensor, for the checks."""

STEP_TENSORS, STEP_VALUES = 8, 64
"""How many tensors the sample of a step has at most, and how many values of each."""

BLOCK, BLOCKS = 16, 64
"""The neighbouring values that a quantizer scales together, and the blocks in a sample of them."""


def places_in(size: int, count: int = VALUES) -> NDArray[np.int64]:
    """Return flat indices of a tensor that is not empty; a larger count begins with the same."""
    if size <= VALUES:
        return np.arange(count) % size
    # Multiples of the golden ratio fall into different rows and columns of any shape.
    return (np.arange(count) * 0.6180339887498949 % 1 * size).astype(np.int64)


def places_of_step(shapes: Mapping[T, Sequence[int]]) -> dict[T, NDArray[np.int64]]:
    """Return the tensors whose step is sampled, matrices if there are several, and flat indices."""
    sizes = {key: math.prod(shape) for key, shape in shapes.items() if math.prod(shape) >= 4}
    matrices = [key for key in sizes if len(shapes[key]) > 1]
    chosen = spread(matrices if len(matrices) > 1 else list(sizes), STEP_TENSORS)
    return {key: places_in(sizes[key], STEP_VALUES) for key in chosen}


def places_of_blocks(shapes: Mapping[T, Sequence[int]]) -> dict[T, NDArray[np.int64]]:
    """Return the tensors whose gradient is sampled in whole blocks, and flat indices."""
    large = {key: shape for key, shape in shapes.items() if math.prod(shape) >= BLOCK}
    quantized = {key: shape for key, shape in large.items() if not is_vector_or_small(shape)}
    chosen = places_of_step(quantized or large)
    each = BLOCKS // max(1, len(chosen))
    blocks = {key: _blocks_in(large[key], each) for key in chosen}
    return {key: (BLOCK * at[:, None] + np.arange(BLOCK)).ravel() for key, at in blocks.items()}


def _blocks_in(shape: Sequence[int], count: int) -> NDArray[np.int64]:
    """Return the numbers of blocks that are spread evenly over the columns, and over the rows."""
    size, rows = math.prod(shape), shape[0] if len(shape) > 1 else 1
    columns = size // rows
    places = places_in(rows, count) * columns + np.arange(count) * columns // count
    blocks: NDArray[np.int64] = np.minimum(places // BLOCK, size // BLOCK - 1)
    return blocks


def spread(items: Sequence[T], most: int) -> list[T]:
    """Return at most so many of the items, evenly spaced from the first to the last."""
    if len(items) <= most:
        return list(items)
    return [items[(len(items) - 1) * i // (most - 1)] for i in range(most)]
