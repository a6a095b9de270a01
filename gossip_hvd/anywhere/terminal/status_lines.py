"""The lines that a machine under ``run`` prints while it trains, by the status of the job.

The training process prints them, and not ``run``, since only it can move its progress bar aside.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from gossip_hvd import messages

Status = Mapping[str, Any]


class StatusLines:
    """Prints the verdict as soon as it is known, and then at intervals while steps are made.

    Args:
        interval: seconds between two lines; 0 for none.
        now: the monotonic time.
    """

    def __init__(self, interval: float, now: float) -> None:
        self._interval = interval or math.inf
        self._due = now + self._interval
        self._awaits_verdict = bool(interval)
        self._step = 0

    def show_if_due(self, status: Status, step: int, now: float) -> None:
        """Print the status line, in which this machine has finished so many steps."""
        has_verdict = status["speedup"] is not None and len(status["machines"]) > 1
        is_first_verdict = has_verdict and self._awaits_verdict
        if step == self._step or not (is_first_verdict or now >= self._due):
            return
        if has_verdict:
            self._awaits_verdict = False
        self._due = now + self._interval
        self._step = step
        messages.show(status_line(status, step))


def status_line(status: Status, step: int) -> str:
    """Return the verdict, the step and the longest wait, within 80 columns with the prefix."""
    waits = [one["waiting"] for one in status["machines"] if one["waiting"] is not None]
    line = f"{verdict(status)}; step {step}"
    if len(waits) > 1:
        line += f", {max(waits):.0%} waiting"
    return line


def verdict(status: Status) -> str:
    """Say whether the job is faster than its fastest machine alone, or cannot go on."""
    speedup = status["speedup"]
    if status.get("lacks_rows"):
        return "it does not go on without the lost machine"
    if len(status["machines"]) == 1:
        return "this machine trains alone"
    if speedup is None:
        return "the speed is not measured yet"
    if round(speedup, 2) < 1:
        return f"SLOWER than one machine ({speedup:.2f} times)"
    bound = "" if status.get("is_measured") else "up to "
    return f"{bound}{speedup:.2f} times as fast as one machine"
