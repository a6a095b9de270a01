"""Lets real ranks measure a slow link without waiting for one."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

from gossip_hvd.engine.dry_run import DryRun
from gossip_hvd.engine.round_timer import RoundTimer, RoundTimes
from gossip_hvd.job import session


@contextmanager
def slow_link(compute: float, transfer: float):
    """Rounds and dry runs are real, but take these seconds; yields what rank 0 is told.

    Create the optimizer inside.
    """
    round_ends, seconds, told = RoundTimer.round_ends, DryRun.seconds, []

    def end_slowly(timer):
        round_ends(timer)
        timer.times[-1] = RoundTimes(compute, transfer, 0.0)

    def run_slowly(dry_run, clock):
        yield from seconds(dry_run, clock)
        return transfer

    with (
        mock.patch.object(RoundTimer, "round_ends", end_slowly),
        mock.patch.object(DryRun, "seconds", run_slowly),
        mock.patch.object(session.current().notices, "tells", told.append),
    ):
        yield told
