"""Rounds quantized values so that 16-bit weights can be mixed with them exactly.

Mixing adds ½ (x̂ⱼ − x̂ᵢ) to a weight x. Nodes quantize with different step sizes, so this is noise
even for a weight that is equal on all nodes. The noise cancels in the mean over nodes, but only if
the sum is exact. Rounded to 16 bits, the mean would take a random walk, and a weight without a
gradient would move by some percent in a thousand steps.

So before they are mixed, all x̂ are rounded to an even multiple of the 16-bit spacing. A sender and
its receivers compute the same values, and half of them can be added to x without an error.
"""

from __future__ import annotations

import ctypes
from typing import NamedTuple

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.mixing import Array, pointer
from gossip_hvd.compression.rows import Rows

MARGIN = 8.0
"""The spacing is that of a value which is so many steps further from zero, as x may be."""


class Precision(NamedTuple):
    """The constants of a 16-bit dtype.

    Attributes:
        least: its smallest normal number; smaller ones have the same spacing.
        magic: 1.5 · 2²³ times the spacing at 1. Adding and subtracting it rounds to that spacing.
    """

    least: float
    magic: float


PRECISIONS = {
    "bfloat16": Precision(2.0**-126, 1.5 * 2.0**16),
    "float16": Precision(2.0**-14, 1.5 * 2.0**13),
}


def rounded_for_mixing(values: Array, steps: Array, rows: Rows, precision: Precision) -> Array:
    """Return a rounded copy of x̂.

    It is rounded to the spacing first. That restores x itself if the step is smaller, so equal
    weights give equal results.

    Args:
        values: x̂, in float32.
        steps: with which their sender has quantized each row; 0 where it has not.
        rows: of the values.
        precision: of the weights.
    """
    with np.errstate(over="ignore"):
        margins = (MARGIN * steps).astype(np.float32)
    values, out = np.require(values, np.float32, ["C", "A", "W"]), np.empty(values.size, np.float32)
    of_rows = ctypes.c_long(rows.count), pointer(rows.sizes), pointer(margins)
    library().gossip_round(*of_rows, *map(ctypes.c_float, precision), pointer(values), pointer(out))
    return out
