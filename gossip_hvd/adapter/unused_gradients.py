"""Keeps the default exact for a script that averages gradients which no step then uses.

Such a script computes with them itself, as a line search or a difference of gradients does. Random
rounding would give it other gradients at the same weights.

Each rank judges by itself. Its objection in a round's vote makes that round exact on all ranks,
until the job has changed to an exact all-reduce.
"""

from __future__ import annotations

from gossip_hvd.auto.candidates import LOSSY
from gossip_hvd.auto.evidence import EvidenceRecord

CAUSE = "the script averages gradients that no step of the optimizer uses"

RECENT, WARM_UP = 64, 16
"""Two unused gradients within so many steps are a habit; so many before the first step are none."""


class UnusedGradients:
    """Follows the steps of one model; its adapter says which gradients have had none.

    Attributes:
        is_on: whether the job may still round gradients by default.
        steps: of the optimizer so far.
    """

    def __init__(self, evidence: EvidenceRecord, *, is_on: bool) -> None:
        self._evidence, self.is_on = evidence, is_on
        self.steps = self._warm_ups = 0
        self._unused_at: int | None = None  # the steps before the last unused gradient
        self._is_habit, self._taped_at = False, -1

    @property
    def needs_exact(self) -> bool:
        """Whether this rank objects to rounding the next gradients."""
        return self._is_habit or self._unused_at == self.steps

    def tape_begins(self) -> bool:
        """A tape is about to average; returns ``needs_exact`` as it will be after ``count``."""
        before, self._taped_at = self._taped_at, self.steps
        return self.needs_exact or (self.is_on and before == self.steps)

    def stepped(self) -> None:
        """The optimizer has stepped, or a loss scaler has skipped its step."""
        self.steps += 1

    def count(self) -> None:
        """The script has dropped the last gradients without a step."""
        if not self.is_on:
            return
        before, self._unused_at = self._unused_at, self.steps
        self._warm_ups += not self.steps
        if self._warm_ups > WARM_UP or (before and self.steps - before <= RECENT):
            self.keep_exact()

    def keep_exact(self) -> None:
        """Round no gradient from now on."""
        if self.is_on:
            self._is_habit, self.is_on = True, False
            self._evidence.impose(LOSSY, CAUSE)
