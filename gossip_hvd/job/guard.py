"""Ends the whole job when one rank fails: by an error, an interrupt or a wait without end."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from gossip_hvd.failures.children import in_child, this_is_rank
from gossip_hvd.failures.exits import (
    STALLED,
    end_after_uncaught,
    end_on_errors,
    record_on_sigterm,
)
from gossip_hvd.failures.interrupts import end_on_unheard_interrupts
from gossip_hvd.failures.record import forget_earlier_job
from gossip_hvd.failures.watch import Patience, Watch
from gossip_hvd.settings import busy_limit, setting, stall_limits

ABORT = 10.0
"""Seconds after which a rank exits by itself if MPI has not ended it."""

_latest: Watch | None = None
_at_exit: Callable[[], None] | None = None


def guarded(MPI: Any, comm: Any, *, is_node: bool = False) -> Watch:
    """Start the watch of this rank; from now on a failure of this rank ends the whole job.

    Args:
        MPI: mpi4py's module.
        comm: the communicator of all ranks.
        is_node: whether these are one node of a fault-tolerant job.

    Returns:
        The watch, not yet connected to other ranks.
    """
    # Nodes that are jobs of their own count their ranks one after the other.
    sizes = setting("NODE_RANKS") or [comm.Get_size()] * len(setting("NODES") or (None,))
    node = (setting("NODE") or 0) if is_node else 0
    joins = is_node and bool(setting("JOIN") or setting("MEET"))
    rank = comm.Get_rank() + (node * comm.Get_size() if joins else sum(sizes[:node]))
    named = setting("RECORD_DIR")
    folder = None if named is None else Path(named)
    this_is_rank(rank)
    if folder is not None and not joins:
        forget_earlier_job(folder, rank)

    def end(code: int) -> None:
        if in_child():
            return
        _leave_soon(code)
        if MPI.COMM_WORLD.Get_size() > 1 and not MPI.Is_finalized():
            MPI.COMM_WORLD.Abort(code)
        os._exit(code)

    watch = Watch(
        rank,
        comm.Get_size(),
        socket.gethostname(),
        Patience(*stall_limits(), busy_limit()),
        end,
        folder,
    )
    # A new node has no numbers yet, and would write over the record of another rank.
    watch.activity.size = 0 if joins else sum(sizes)

    global _latest, _at_exit
    _latest = watch

    def end_because(why: str, code: int) -> None:
        # This also runs after ``shutdown``: other ranks may wait for this one in MPI_Finalize.
        # Other nodes wait for this rank, also if it is the only one of its MPI job.
        alone = MPI.COMM_WORLD.Get_size() == 1 and not is_node
        alone = alone or MPI.Is_finalized()
        try:
            if not alone:
                _leave_soon(code, 2 * ABORT)  # Writing the record or the error may block.
            if _latest is not None:
                _latest.ending(why, "stalled" if code == STALLED else "raised")
        finally:
            if not alone:
                end(code)

    _at_exit = partial(end_after_uncaught, rank, end_because)
    _check_before_threads_are_joined()
    end_on_errors(rank, end_because, "its node" if is_node else "the job")
    if folder is not None:
        # Signal handlers outlive a session, so they use the latest watch.
        record_on_sigterm(lambda why, cause: _latest is None or _latest.recording.write(why, cause))
    end_on_unheard_interrupts(rank, end_because)
    return watch


def end_if_uncaught() -> None:
    """At the end of the program: end the whole job if an exception has ended the program."""
    if _at_exit is not None:
        _at_exit()


@cache
def _check_before_threads_are_joined() -> None:
    """Exit handlers run only once all threads have ended, and one of the program's may never."""

    def check() -> None:
        if _latest is not None and not _latest.activity.left:
            end_if_uncaught()

    with suppress(AttributeError, RuntimeError):
        threading._register_atexit(check)  # type: ignore[attr-defined]


def _leave_soon(code: int, seconds: float = ABORT) -> None:
    """End this process after some seconds, in case MPI cannot reach its launcher."""
    leave = threading.Timer(seconds, os._exit, [code])
    leave.daemon = True
    with suppress(RuntimeError):  # Without memory no thread can be started.
        leave.start()
