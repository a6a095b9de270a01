"""The four parts of a step's time, and their sizes as they are printed."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossip_hvd.tools.report.times import RankTimes

COMPUTING, GRADIENTS = "computing", "waiting for the node's gradients"
WORK, MESSAGES = "work of gossip_hvd", "waiting for other nodes"
PARTS = (COMPUTING, GRADIENTS, WORK, MESSAGES)


def parts_of(times: RankTimes) -> tuple[float, ...]:
    """A rank's seconds of a step for each of ``PARTS``."""
    return times.compute, times.node, times.work, times.exposed


def spending(ranks: Sequence[RankTimes]) -> dict[str, float]:
    """Seconds of each part that the run has, as a mean over ranks; the largest first."""
    means = [sum(column) / len(ranks) for column in zip(*map(parts_of, ranks), strict=True)]
    found = sorted(zip(PARTS, means, strict=False), key=lambda pair: -pair[1])
    return {part: seconds for part, seconds in found if seconds or part == COMPUTING}


def rounded(parts: Sequence[float]) -> list[int]:
    """Whole numbers that add up to the rounded sum: the largest remainders are rounded up."""
    whole = [math.floor(part) for part in parts]
    by_remainder = sorted(range(len(parts)), key=lambda i: whole[i] - parts[i])
    for i in by_remainder[: round(sum(parts)) - sum(whole)]:
        whole[i] += 1
    return whole


def percent(parts: Sequence[float]) -> list[int]:
    """Shares that add up to 100."""
    return rounded([100 * part / (sum(parts) or 1) for part in parts])


def milliseconds(parts: Sequence[float], step: float) -> list[str]:
    """Some seconds and then their sum, with the decimals that give ``step`` three digits."""
    decimals = max(0, -1 - math.floor(math.log10(step))) if step > 0 else 0
    whole = rounded([part * 10 ** (3 + decimals) for part in parts])
    return [f"{number / 10**decimals:.{decimals}f}" for number in (*whole, sum(whole))]
