"""What machines of unequal speed achieve with equal batches, and with batches divided by speed."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from gossip_hvd.job.machine_speeds import Imbalance
from gossip_hvd.job.shares import Batching, balanced
from gossip_hvd.quantities import figure

NAMED = 8
"""The most machines whose settings the verdict lists."""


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

    @property
    def verdict(self) -> str:
        """Both jobs against the fastest machine alone, and what to type."""
        names, top = [f"machine {i}" for i in range(len(self.speeds))], max(self.speeds)
        if self.divided.is_slower_than_alone:
            remedy = f"Train without {names[self.divided.slowest]}, or with larger batches."
        else:
            slower = [
                f"{name} with GOSSIP_HVD_SPEED={figure(speed / top, 2)}"
                for name, speed in zip(names, self.speeds, strict=True)
                if speed < top
            ]
            remedy = f"Start {', '.join(slower[:NAMED])}{', and so on' * (len(slower) > NAMED)}."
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
