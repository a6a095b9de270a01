"""Shows the progress of a transfer that takes long, such as the broadcast of a large model."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from gossip_hvd import messages
from gossip_hvd.job import session
from gossip_hvd.job.backend import backend
from gossip_hvd.quantities import amount, duration

QUIET_SECONDS = 3.0
"""A transfer that ends within this time is never shown."""

PRINT_INTERVAL = 20.0
"""Seconds between two lines about one transfer."""

WRITE_INTERVAL = 1.0
"""Seconds between two updates of what ``gossip_hvd status`` shows of a transfer."""


@dataclass
class _Transfer:
    """The clock readings of one transfer, and the bytes that were done at the first."""

    began: float
    first_bytes: int
    next_print: float
    next_write: float
    was_shown: bool = False


_transfers: dict[str, _Transfer] = {}


def report_transfer(what: str, done: int, total: int) -> None:
    """Show the bytes and the time left of a long transfer, in the terminal and in ``status``.

    Call it on one rank of each machine that sends or waits: first with ``done=0``, then as often
    as is convenient, and last with ``done=total``. It does not communicate, and most calls only
    read the clock. With ``done=0`` and ``total=0`` a transfer is given up.

    Args:
        what: names the transfer, such as "receiving the model and the optimizer".
        done: the bytes that have been transferred.
        total: all its bytes.
    """
    now = time.monotonic()
    if done == 0 and what in _transfers and _transfers[what].was_shown:
        backend().publish_transfer(None)
    if done == 0 or what not in _transfers:
        _transfers[what] = _Transfer(now, done, now + QUIET_SECONDS, now + QUIET_SECONDS)
    transfer = _transfers[what]
    if done >= total:
        del _transfers[what]
        if transfer.was_shown:
            backend().publish_transfer(None)
            messages.show(f"{what}: {amount(total)} in {duration(now - transfer.began)}.")
        return
    if now < transfer.next_write:
        return
    seconds_left = None
    if done > transfer.first_bytes:
        seconds_left = (total - done) * (now - transfer.began) / (done - transfer.first_bytes)
    transfer.next_write = now + WRITE_INTERVAL
    transfer.was_shown = True
    progress = {"what": what, "bytes": done, "total_bytes": total, "seconds_left": seconds_left}
    backend().publish_transfer(progress)
    if now >= transfer.next_print:
        transfer.next_print = now + PRINT_INTERVAL
        messages.show(describe_transfer(progress))


def report_transfer_once(what: str, done: int, total: int) -> None:
    """Call ``report_transfer`` on one rank of each machine; any rank may call this."""
    if session.is_initialized() and messages.speaks("machine"):
        report_transfer(what, done, total)


def describe_transfer(progress: Mapping[str, Any]) -> str:
    """Say how far a transfer is, from the values that ``report_transfer`` has written."""
    text = f"{progress['what']}: {amount(progress['bytes'])} of {amount(progress['total_bytes'])}"
    if progress["seconds_left"] is not None:
        text += f", {duration(progress['seconds_left'])} left"
    return f"{text}."
