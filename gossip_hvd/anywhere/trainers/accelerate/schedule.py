"""Carries a schedule of the learning rate between machines with different numbers of ranks."""

from __future__ import annotations

import warnings
from typing import Any


class RepeatedSchedule:
    """A schedule that Accelerate advances once for each rank of this machine, in every step.

    Scripts stretch their schedule by that number. So the state of a machine with another number of
    ranks does not fit, and this machine's own schedule is advanced to the same step instead.

    Args:
        schedule: PyTorch's, inside Accelerate's wrapper.
        calls: how often it is advanced in one step of the optimizer.
    """

    def __init__(self, schedule: Any, calls: int) -> None:
        self._schedule = schedule
        self._calls = calls
        self.optimizer = schedule.optimizer
        self._own_groups = [
            {name: value for name, value in group.items() if name != "params"}
            for group in self.optimizer.param_groups
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the schedule's state, and how it counts."""
        return {"calls": self._calls, "state": self._schedule.state_dict()}

    def load_state_dict(self, given: dict[str, Any]) -> None:
        """Go on at the step of another machine; call it after the optimizer has been loaded."""
        schedule = self._schedule
        if given["calls"] == self._calls or hasattr(schedule, "patience"):  # It follows a metric.
            schedule.load_state_dict(given["state"])
            return
        for group, own in zip(self.optimizer.param_groups, self._own_groups, strict=True):
            group.update(own)  # Many schedules compute each rate from the one before.
        target = given["state"]["last_epoch"] * self._calls // given["calls"]
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
            for _ in range(target - schedule.last_epoch):
                schedule.step()
