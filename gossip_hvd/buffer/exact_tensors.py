"""Says which tensors a quantized all-reduce averages exactly."""

from __future__ import annotations

import math
from collections.abc import Sequence

SMALL_TENSOR, LONGEST_VECTOR = 1 << 8, 1 << 16
"""The most values of any tensor, and of a vector, that is never quantized."""


def is_vector_or_small(shape: Sequence[int]) -> bool:
    """Return whether quantizing a tensor would save little.

    Such tensors, as biases, gains and a few coefficients, often have values of very different size.
    """
    size = math.prod(shape)
    return size <= (LONGEST_VECTOR if size in shape else SMALL_TENSOR)
