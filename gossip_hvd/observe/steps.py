"""Decides which steps of a job's optimizers are the steps of the job.

With one optimizer they all are. With several, one of them leads, and the job steps whenever that
one does: an iteration of a GAN is one step. An optimizer that steps twice without the leader takes
the lead, so the one that steps most often has it.
"""

from __future__ import annotations

from collections import Counter


class JobSteps:
    """Numbers the job's steps on one rank; models are known by their keys.

    Attributes:
        number: of the job's last step. A resumed job goes on from the rounds of its checkpoint.
    """

    def __init__(self) -> None:
        self.number = 0
        self._leader: str | None = None
        self._others: set[str] = set()  # which have stepped since the job has
        self._reductions: Counter[str] = Counter()  # since each model's last step
        self._surplus: Counter[str] = Counter()  # rounds that have ended no step

    def reduced(self, key: str) -> int:
        """Count an average of a model's gradients; return how many its next step has now."""
        self._reductions[key] += 1
        return self._reductions[key]

    def stepped(self, key: str, rounds: int, *, is_skipped: bool) -> bool:
        """Note a step of a model that has posted so many rounds; return whether the job steps.

        A skipped step counts, so that a node with an overflow counts as its peers do. After a step
        of another optimizer it does not: its gradients came from the other's backward pass.
        """
        if not self._reductions[key] or (
            is_skipped and (self._others or self._leader not in (None, key))
        ):
            return False
        used = 1 if is_skipped else self._reductions[key]  # The next may show that it was skipped.
        self._reductions[key] -= used
        self._surplus[key] += used - 1
        if self._leader not in (None, key) and key not in self._others:
            self._others.add(key)
            return False
        by_rounds = rounds - self._surplus[key] - self._reductions[key]
        self._leader, self.number = key, max(self.number + 1, by_rounds)
        self._others.clear()
        return True
