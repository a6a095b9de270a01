"""``join``, in a job that may lose ranks: a rank that is out of data repeats the others' steps.

In other jobs rank 0 coordinates this (see ``collectives/joining``). Here any rank may be lost, so
ranks that are out of data hear of steps from all others:

    rank r                                      each other rank
    "I am out of data, after step 40"   →
                                        ←       its latest steps, then every further step
    repeats step 41 as soon as all ranks that still have data have answered

So whoever completes a step together with r knows that r only repeats it. If a rank is lost, the
others tell each other all steps that they know. So all ranks end with equally many steps.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from gossip_hvd.collectives.joining import TAIL, Joined, StepCounter, StepReport
from gossip_hvd.collectives.request import Request


class Following:
    """One rank's part.

    Attributes:
        steps: those of this rank, its own and repeated ones.
    """

    def __init__(self) -> None:
        self.steps = StepCounter()
        self._known: dict[int, str] = {}  # by number of the step, the key of its optimizer
        self._queued = 0  # the last step that this rank has made or is told to repeat
        self._answered: set[int] = set()

    def begin(self) -> int:
        """This rank is out of data; returns the number of its last step."""
        self._queued = self.steps.count
        return self._queued

    def hear(self, rank: int, last: int) -> list[StepReport]:
        """Another rank is out of data after its step ``last``; returns the answer to it."""
        self.steps.confirm(Joined(rank, last))
        return self.all_known()

    def add(self, sender: int, reports: Iterable[StepReport | Request]) -> None:
        """Add steps of another rank, which knows that this one is out of data."""
        for report in reports:
            if isinstance(report, StepReport) and report.phase == self.steps.phase:
                self._answered.add(sender)
                self._known.update(enumerate(report.optimizers, report.first))

    def lead(self, busy: Collection[int]) -> None:
        """Let this rank, which is out of data, repeat the steps that it knows.

        Args:
            busy: the ranks that still have data; all of them must have answered before.
        """
        if not self._answered.issuperset(busy):
            return
        while (key := self._known.get(self._queued + 1)) is not None:
            self._queued += 1
            self.steps.to_follow.put(key)

    def all_known(self) -> list[StepReport]:
        """All steps that this rank knows, for others that are out of data."""
        phase = self.steps.phase
        heard = [StepReport(number, (key,), 0, phase) for number, key in self._known.items()]
        return [self.steps.report(), *heard]

    def finish(self) -> str:
        """All ranks are out of data: begin anew; returns an error if this rank has missed steps."""
        missed = max(self._known, default=0) - self._queued
        self.steps.restart()
        self._known.clear()
        self._answered.clear()
        self.steps.to_follow.put(None)
        if missed <= 0:
            return ""
        return (
            f"join: this rank was more than {TAIL} steps behind when it joined, and cannot follow. "
            "Give ranks data of more equal length."
        )
