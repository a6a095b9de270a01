"""Divides a global batch among ranks of different speeds; arithmetic only."""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence

WORTHWHILE = 0.03
"""The part of a step that new shares must save: a new batch size may cost a compilation."""


def divide(
    total: int, speeds: Sequence[float], caps: Sequence[int], least: int = 0
) -> tuple[int, ...]:
    """The samples nᵢ of each rank, with Σ nᵢ = total, for which max nᵢ / sᵢ is smallest.

    Args:
        total: samples in the global batch; at most the sum of the caps.
        speeds: sᵢ > 0, in any unit.
        caps: the most samples that each rank can take.
        least: samples that every rank gets, as far as the total and its cap allow.
    """
    least = min(least, total // len(speeds))

    def done_within(time: float) -> list[int]:
        pairs = zip(speeds, caps, strict=True)
        return [min(cap, max(least, math.floor(time * speed))) for speed, cap in pairs]

    # The longest time in which the ranks finish no more than the batch.
    short, long = 0.0, total / min(speeds)
    for _ in range(60):
        middle = (short + long) / 2
        short, long = (middle, long) if sum(done_within(middle)) <= total else (short, middle)
    shares = done_within(short)
    # Each sample that is left goes to the rank that would finish it first.
    ends = [((n + 1) / speeds[i], i) for i, n in enumerate(shares) if n < caps[i]]
    heapq.heapify(ends)
    for _ in range(total - sum(shares)):
        _, i = heapq.heappop(ends)
        shares[i] += 1
        if shares[i] < caps[i]:
            heapq.heappush(ends, ((shares[i] + 1) / speeds[i], i))
    return tuple(shares)


def duration(shares: Sequence[int], speeds: Sequence[float]) -> float:
    """How long the slowest rank takes for its share."""
    return max(n / speed for n, speed in zip(shares, speeds, strict=True))


def is_worthwhile(old: Sequence[int], new: Sequence[int], speeds: Sequence[float]) -> bool:
    """Whether the new shares make a step so much shorter that ranks should change to them."""
    return duration(new, speeds) < (1 - WORTHWHILE) * duration(old, speeds)


def weight_of(rank: int, shares: Sequence[int]) -> float:
    """w = R·nᵢ/Σn for R ranks: the mean of wᵢ·gᵢ over ranks is the mean gradient of all samples."""
    return len(shares) * shares[rank] / sum(shares)
