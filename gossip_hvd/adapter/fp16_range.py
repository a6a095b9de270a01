"""Says which gradients the host library can average in fp16 when ``method="auto"`` has chosen that.

A tensor whose largest magnitude leaves this range on any rank is averaged in its own dtype, since
its sum could overflow, or its usual values could be rounded to zero.
"""

from __future__ import annotations

from typing import Any

LARGEST, SMALLEST = 65504.0, 2.0**-24
"""The range of float16."""

PEAK_OVER_USUAL = 32
"""A tensor's usual values are taken to lie so far below its peak."""


def least_peak(ranks: int, predivide: float) -> float:
    """Return the smallest peak at which a tensor's usual values are not rounded to zero."""
    return PEAK_OVER_USUAL * max(4, ranks) * SMALLEST * max(1.0, predivide)


def leaves_fp16(peaks: Any, ranks: int, predivide: float, *, divides_first: bool = False) -> Any:
    """Return for each peak whether it leaves the range; NaN stays NaN, so it fits.

    Args:
        peaks: the largest magnitude of each of this rank's gradients, as a tensor or an array.
        ranks: whose gradients are summed, perhaps after a division by their number.
        predivide: Horovod's ``gradient_predivide_factor``.
        divides_first: whether that division is certain, so that no sum exceeds its largest term.
    """
    most = LARGEST / (2 if divides_first else 2 * ranks) * min(1.0, predivide)
    return (peaks > most) | ((peaks > 0) & (peaks < least_peak(ranks, predivide)))
