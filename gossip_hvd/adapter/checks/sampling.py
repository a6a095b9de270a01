"""Says after which reductions the checks read a sample; ``buffer/sampling.py`` says where."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]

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
