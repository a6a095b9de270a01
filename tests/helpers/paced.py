"""A clock for the measurement of speeds, on which ranks compute and wait as long as a test says."""

from __future__ import annotations

from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from gossip_hvd.auto.sampling import windows
from gossip_hvd.job import session


@contextmanager
def paced(compute: float, step: float):
    """Yield a function that lets one step pass; create the optimizer inside."""
    now = SimpleNamespace(time=0.0, waited=0.0)

    def pass_step(outage: float = 0.0) -> None:
        now.time = now.time + step + outage
        now.waited = now.waited + step + outage - compute

    clock = SimpleNamespace(monotonic=lambda: now.time)
    with (
        mock.patch.multiple(windows, time=clock, seconds_waited=lambda: now.waited),
        mock.patch.object(session.current(), "status", mock.Mock()),  # As under ``run``.
    ):
        yield pass_step
