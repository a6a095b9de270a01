"""The one sampler of the checks: which values of a tensor they read, and after which reductions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

T = TypeVar("T")
Floats = NDArray[np.float64]

VALUES = 16
"""Of each tensor."""

RAREST = 128
"""The most reductions between two samples."""


class Sample(NamedTuple):
    """Some values of each of a model's tensors.

    Attributes:
        names: of the tensors.
        values: a row for each: ``VALUES`` of its n values, then the sum of all divided by √n. The
            sum shows a change in a few rows of a table.
    """

    names: Sequence[str]
    values: Floats


def is_sampled(count: int) -> bool:
    """True for reductions 1, 2, 3, 4, 6, 8, 12, 16, 24, …, and in the end for every ``RAREST``."""
    return count % min(RAREST, 1 << max(0, count.bit_length() - 2)) == 0


def places_in(size: int) -> NDArray[np.int64]:
    """The flat indices of the sample of a tensor that is not empty."""
    if size <= VALUES:
        return np.arange(VALUES) % size
    # Multiples of the golden ratio fall into different rows and columns of any shape.
    return (np.arange(VALUES) * 0.6180339887498949 % 1 * size).astype(np.int64)


def spread(items: Sequence[T], most: int) -> list[T]:
    """At most so many of them, evenly spaced from the first to the last."""
    if len(items) <= most:
        return list(items)
    return [items[(len(items) - 1) * i // (most - 1)] for i in range(most)]
