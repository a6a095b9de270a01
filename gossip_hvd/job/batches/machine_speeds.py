"""The machines' speeds, and whether a slow one makes the job slower than its fastest one alone.

A running job measures them (``auto/sampling/windows.py``), and ``plan`` is told them. Both
take their verdict from ``Imbalance``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from gossip_hvd.job.batches.shares import throughput
from gossip_hvd.quantities import figure

SLOWER = 0.95
"""Below this multiple of its fastest machine's speed a job counts as slower."""


@dataclass(frozen=True)
class Imbalance:
    """Machines that take equally many steps, so that each step waits for the slowest.

    Attributes:
        shares: the samples of each machine in a step, in any unit.
        speeds: the samples that each machine computes in a time, in any unit.

    Example:
        >>> from gossip_hvd.job.batches.machine_speeds import Imbalance
        >>> Imbalance(shares=(1, 1), speeds=(1, 0.25)).achieved
        0.5
    """

    shares: Sequence[float]
    speeds: Sequence[float]

    @property
    def achieved(self) -> float:
        """The job's samples a second, as a multiple of those of its fastest machine alone."""
        return throughput(self.shares, self.speeds) / max(self.speeds)

    @property
    def possible(self) -> float:
        """The same multiple if every machine had samples in proportion to its speed."""
        return sum(self.speeds) / max(self.speeds)

    @property
    def is_slower_than_alone(self) -> bool:
        """Whether the fastest machine alone would compute clearly more samples a second."""
        return self.achieved < SLOWER

    @property
    def fastest(self) -> int:
        """The machine that computes the most samples in a time."""
        return max(range(len(self.speeds)), key=self.speeds.__getitem__)

    @property
    def slowest(self) -> int:
        """The machine for which every step waits."""
        return max(range(len(self.speeds)), key=self._time)

    def verdict(self, names: Sequence[str]) -> str:
        """Say how the job compares with its fastest machine, and which machine is the cause."""
        fastest, slowest = names[self.fastest], names[self.slowest]
        multiple = f"computes {figure(self.achieved, 2)} times the samples a second of {fastest}"
        text = f"the job {multiple} alone."
        if self.is_slower_than_alone:
            text = f"the job is slower than its fastest machine alone: it {multiple}."
        if self._time(self.fastest) < SLOWER * self._time(self.slowest):
            longer = figure(self._time(self.slowest) / self._time(self.fastest), 2)
            text += f" Every step waits for {slowest}, which computes {longer} times as long."
        return text

    def _time(self, machine: int) -> float:
        return self.shares[machine] / self.speeds[machine]


@dataclass
class StepTimes:
    """What this rank has measured in its latest steps, for the status of the job.

    Attributes:
        latest: seconds and batch sizes by their names; None before the first measurement.
    """

    latest: Mapping[str, float] | None = None
