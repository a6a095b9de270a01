"""What machines of unequal speed achieve with equal batches, and with batches divided by speed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from gossip_hvd.job.batches.machine_speeds import Imbalance
from gossip_hvd.job.batches.shares import Batching, balanced, duration
from gossip_hvd.job.batches.step_division import StepDivision, StepShape
from gossip_hvd.quantities import figure

NAMED = 8
"""The most machines whose settings the verdict lists."""

LARGEST_BATCH = 1 << 16
"""The most samples that are divided one by one."""


@dataclass(frozen=True)
class UnequalMachines:
    """Machines with equally many ranks, as ``plan --speeds`` describes them.

    Attributes:
        speeds: of each machine, in any unit.
        batch_size: a rank's samples in a step; None if a batch can be divided at will.
    """

    speeds: Sequence[float]
    batch_size: int | None = None

    @property
    def equal(self) -> Imbalance:
        """The job in which every machine has the same batch."""
        return Imbalance([1] * len(self.speeds), self.speeds)

    @cached_property
    def divided(self) -> Imbalance:
        """The job in which every machine has declared its speed."""
        if self.batch_size is None:
            return Imbalance(self.speeds, self.speeds)
        ranks = balanced([Batching(self.batch_size)] * len(self.speeds), self.speeds)
        return Imbalance([rank.samples for rank in ranks], self.speeds)

    def longest_part(self) -> float | None:
        """Return the time of a divided step, as a part of the fastest machine's whole step.

        Returns:
            None if the batch has fewer samples than there are machines.
        """
        top = max(self.speeds)
        if self.batch_size is None:
            return top / sum(self.speeds)
        if self.batch_size < len(self.speeds):
            return None
        shapes = dict.fromkeys(range(len(self.speeds)), StepShape(1, 1, self.batch_size))
        parts = StepDivision(shapes, dict(enumerate(self.speeds))).parts
        return duration([*parts.values()], self.speeds) * top

    def with_batch_times(self, factor: int) -> UnequalMachines:
        """Return the same machines with a larger batch; a very large one is divided at will."""
        if self.batch_size is None or factor * self.batch_size > LARGEST_BATCH:
            return UnequalMachines(self.speeds)
        return UnequalMachines(self.speeds, factor * self.batch_size)

    def without_slowest(self) -> UnequalMachines:
        """Return the other machines."""
        others = list(self.speeds)
        others.remove(min(others))
        return UnequalMachines(others, self.batch_size)

    @property
    def settings(self) -> str:
        """What to type, so that the slower machines get smaller batches."""
        top = max(self.speeds)
        slower = [
            f"machine {number} with GOSSIP_HVD_SPEED={figure(speed / top, 2)}"
            for number, speed in enumerate(self.speeds)
            if speed < top
        ]
        more = ", and so on" if len(slower) > NAMED else ""
        return f"Start {', '.join(slower[:NAMED])}{more}."

    @property
    def verdict(self) -> str:
        """Both jobs against the fastest machine alone, and what to type."""
        names = [f"machine {i}" for i in range(len(self.speeds))]
        remedy = self.settings
        if self.divided.is_slower_than_alone:
            remedy = f"Train without {names[self.divided.slowest]}, or with larger batches."
        return (
            f"With equal batches {self.equal.verdict(names)} With batches divided by speed "
            f"{self.divided.verdict(names)} {remedy}"
        )

    def plain(self) -> dict[str, Any]:
        """Values for JSON; the figures are multiples of the fastest machine's samples a second."""
        return {
            "equal_batches": self.equal.achieved,
            "divided_batches": self.divided.achieved,
            "is_slower_than_alone": self.equal.is_slower_than_alone,
            "slowest": self.equal.slowest,
            "reason": self.verdict,
        }
