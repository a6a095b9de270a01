"""A clock on which ranks are late by chance, and wait for each other in the script's calls."""

from __future__ import annotations

import sys
from contextlib import contextmanager
from unittest import mock

import numpy as np

from gossip_hvd.adapter.checks import script_barrier
from gossip_hvd.auto.sampling import windows
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session

STEPS = 30
"""Enough for two verdicts within ``late_calls``."""


class LateClock:
    """One rank's time. The next call of the script lasts ``wait`` seconds."""

    def __init__(self) -> None:
        self.now = self.wait = 0.0
        self.calls = ScriptCalls(self._read, announced=lambda: 0.0)

    def _read(self) -> float:
        now = self.now
        if sys._getframe(1).f_code.co_name == "timed":
            self.now, self.wait = now + self.wait, 0.0
        return now

    def monotonic(self) -> float:
        return self.now

    def compute(self, seconds, rank: int, latency: float = 0.0) -> None:
        """Let each rank compute for its seconds; a call then waits for the latest."""
        self.now += seconds[rank]
        self.wait = max(seconds) - seconds[rank] + latency


@contextmanager
def late_calls(me):
    """Yield a function that lets the ranks be late in turn; create the optimizer inside."""
    clock, current = LateClock(), session.current()
    current.services[ScriptCalls] = clock.calls

    def compute(step: int) -> None:
        me.settle()  # Real steps take long enough for a message to arrive.
        clock.compute(np.roll([1.0] + [0.2] * (me.job.ranks - 1), step), me.rank)

    waited = clock.calls.seconds_waited
    with (
        mock.patch.multiple(windows, time=clock, seconds_waited=waited, LATER_WINDOW=8.0),
        mock.patch.object(script_barrier, "FEWEST_STEPS", 8),
    ):
        yield compute


def line_with(file: str, mark: str) -> str:
    """Return how a warning names the line of this file that ends with the comment ``mark``."""
    with open(file) as lines:
        (number,) = (i for i, line in enumerate(lines, 1) if line.endswith(f"# {mark}\n"))
    return f"{file}:{number} "
