"""A clock for the measurement of speeds, on which ranks compute and wait as long as a test says."""

from __future__ import annotations

from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from gossip_hvd import messages
from gossip_hvd.auto.sampling import windows


@contextmanager
def paced(compute: float, step: float):
    """Yield a function that lets one step pass; create the optimizer inside."""
    now = SimpleNamespace(time=0.0, waited=0.0)

    def pass_step(outage: float = 0.0) -> None:
        now.time = now.time + step + outage
        now.waited = now.waited + step + outage - compute

    clock = SimpleNamespace(monotonic=lambda: now.time)
    messages.forget("slow machine", "slow link", "unused speed")  # Each is said once.
    with mock.patch.multiple(windows, time=clock, seconds_waited=lambda: now.waited):
        yield pass_step
