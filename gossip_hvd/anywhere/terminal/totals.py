"""Adds up the steps and the time of a program under ``run``, for the last line that ``run`` prints.

The time that one machine would need is estimated as

    seconds_alone = seconds - seconds waited for others + steps · (step alone - own computation)

where *step alone* is the time in which the job's fastest machine would compute the samples of all
machines. So evaluations and checkpoints count on both sides, and waits on the job's side only.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

from gossip_hvd.failures.waits import seconds_waited


class Totals:
    """Counts the steps and seconds of one machine, over all starts of the program.

    Args:
        earlier: the result of ``as_json`` in the program's previous process, if there was one.

    Attributes:
        seconds_away: the time in which this machine or another one was missing from the job.
    """

    def __init__(self, earlier: Mapping[str, Any] | None) -> None:
        earlier = earlier or {}
        self._earlier_steps: int = earlier.get("steps", 0)
        self._seconds: float = earlier.get("seconds", 0.0)
        self._seconds_alone: float = earlier.get("seconds_alone_so_far", 0.0)
        self._unmeasured_steps: int = earlier.get("unmeasured_steps", 0)
        self.seconds_away: float = earlier.get("seconds_away", 0.0)
        self._stepped_at: float | None = earlier.get("stepped_at")  # by the wall clock
        self._was_complete = False
        self._steps_by_model: Counter[int] = Counter()
        self._steps = 0
        self._counted_until = time.monotonic()
        self._waited = seconds_waited()

    def begin_training(self) -> None:
        """Start the clock anew; what the program does between two trainings does not count."""
        self._earlier_steps += self._steps
        self._steps = 0
        self._steps_by_model.clear()
        self._counted_until = time.monotonic()
        self._waited = seconds_waited()

    def count_step(
        self, model: int, saved_seconds: float | None, *, is_whole: bool = False
    ) -> bool:
        """Count a step of one model; optimizers that take turns, as a GAN's do, share a step.

        Args:
            model: its number.
            saved_seconds: a step alone minus this machine's computation; None if not measured yet.
            is_whole: whether this machine has computed all samples, and so saved nothing.

        Returns:
            Whether this was a further step of the training.
        """
        now = time.monotonic()
        waited = seconds_waited()
        self._seconds += now - self._counted_until
        self._seconds_alone += max(0.0, now - self._counted_until - (waited - self._waited))
        self._counted_until = now
        self._waited = waited
        self._steps_by_model[model] += 1
        if self._steps_by_model[model] <= self._steps:
            return False
        self._steps += 1
        self._unmeasured_steps += not is_whole
        if saved_seconds is not None:
            self._seconds_alone += self._unmeasured_steps * saved_seconds
            self._unmeasured_steps = 0
        return True

    def count_absence(self, *, is_complete: bool) -> None:
        """Add the time since the previous step, unless all machines have taken part in both.

        The wall clock is used, since it also runs while a machine sleeps.
        """
        now = time.time()
        if self._stepped_at is not None and not (is_complete and self._was_complete):
            self.seconds_away += max(0.0, now - self._stepped_at)
        self._stepped_at = now
        self._was_complete = is_complete

    def as_json(self) -> dict[str, Any]:
        """Return the totals; ``seconds_alone`` is None while it cannot be estimated."""
        is_known = not self._unmeasured_steps and self._seconds_alone >= 0
        return {
            "steps": self._earlier_steps + self._steps,
            "seconds": self._seconds,
            "seconds_alone": self._seconds_alone if is_known else None,
            "seconds_alone_so_far": self._seconds_alone,
            "seconds_away": self.seconds_away,
            "stepped_at": self._stepped_at,
            "unmeasured_steps": self._unmeasured_steps,
        }
