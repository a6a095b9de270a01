"""Decides a claim from the differences of paired seeds: their mean, 95 % interval, and verdict."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

STUDENT = (12.7062, 4.3027, 3.1824, 2.7764, 2.5706, 2.4469, 2.3646, 2.3060, 2.2622)
"""The 97.5 % quantile of Student's t distribution for 2, 3, … 10 values."""

SERIES = (1.95996, 2.3723, 2.8225, 2.556, 1.59)
"""The same for n > 10 values, as a power series in 1/(n − 1)."""


def student(count: int) -> float:
    """The 97.5 % quantile of Student's t distribution for two or more values, to four places."""
    if count - 2 < len(STUDENT):
        return STUDENT[count - 2]
    return math.fsum(factor / (count - 1) ** power for power, factor in enumerate(SERIES))


@dataclass(frozen=True)
class Interval:
    """The mean of some values, with its 95 % interval.

    Attributes:
        mean: of the values.
        half: half the width of the interval, which is mean ± half.
        count: the number of values.
    """

    mean: float
    half: float
    count: int

    @classmethod
    def of(cls, values: Sequence[float]) -> Interval:
        """Compute the interval from independent values, such as one difference for each seed.

        Args:
            values: with only one, or if one is not finite, the interval is infinite.
        """
        mean = statistics.fmean(values)
        if len(values) < 2 or not math.isfinite(mean):
            return cls(mean, math.inf, len(values))
        deviation = statistics.stdev(values)
        half = student(len(values)) * deviation / math.sqrt(len(values))
        return cls(mean, half, len(values))

    def __neg__(self) -> Interval:
        """The interval of the values with the opposite sign."""
        return Interval(-self.mean, self.half, self.count)

    def text(self, digits: int = 2) -> str:
        """The interval as text, such as ``-0.31 ±0.12``."""
        return f"{self.mean:+.{digits}f} ±{self.half:.{digits}f}"

    def verdict(self, limit: float = 0.0) -> str:
        """Whether the mean is above ``limit``: *held*, *refuted* or *not resolved*."""
        if self.mean - self.half > limit:
            return "held"
        return "refuted" if self.mean + self.half < limit else "not resolved"


@dataclass(frozen=True)
class Finding:
    """The result of a study for one claim.

    Attributes:
        claim: one sentence.
        verdict: *held*, *refuted*, *not resolved* or *not run*.
        reason: one sentence with the numbers.
    """

    claim: str
    verdict: str
    reason: str
