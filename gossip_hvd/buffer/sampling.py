"""Chooses the few values of a model that the checks and ``lr_correction`` read."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

T = TypeVar("T")

VALUES = 16
"""Of each tensor, for the checks."""

STEP_TENSORS, STEP_VALUES = 8, 64
"""How many tensors the sample of a step has at most, and how many values of each."""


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


def spread(items: Sequence[T], most: int) -> list[T]:
    """Return at most so many of the items, evenly spaced from the first to the last."""
    if len(items) <= most:
        return list(items)
    return [items[(len(items) - 1) * i // (most - 1)] for i in range(most)]
