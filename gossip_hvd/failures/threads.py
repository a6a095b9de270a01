"""Starts this library's threads, so that none of them dies unnoticed.

Others wait for what such a thread does: it sends heartbeats, accepts connections or polls rounds.
If it died alone, the job would hang, or lose a node for no visible reason. So an exception that the
thread's function does not catch ends the job, as one in the program does. This does not rely on
``threading.excepthook``, which programs and crash reporters replace.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable

from gossip_hvd.errors import GossipError

PREFIX = "gossip-"
"""How the names of this library's threads begin."""

_end_job: Callable[[BaseException], None] | None = None


def on_thread_failure(end_job: Callable[[BaseException], None] | None) -> None:
    """Set the function that ends the job with the error of a thread.

    With None, as in a process that is not a rank, Python prints the thread's traceback.
    """
    global _end_job
    _end_job = end_job


def start_thread(
    name: str, function: Callable[..., object], *arguments: object
) -> threading.Thread:
    """Call a function in a new daemon thread, whose name is ``PREFIX`` and this name.

    Raises:
        RuntimeError: if no thread can be started, because memory has run out or Python is exiting.
    """

    def run() -> None:
        try:
            function(*arguments)
        except Exception as cause:
            if _end_job is None or sys.is_finalizing():
                raise
            error = GossipError(
                f"the thread {PREFIX}{name} has failed with {cause!r}, and this rank cannot work "
                "without it. Unless this machine has run out of memory or open files, this is a "
                "bug in gossip_hvd: report it with the traceback above."
            )
            error.__cause__ = cause
            _end_job(error)

    thread = threading.Thread(target=run, name=PREFIX + name, daemon=True)
    thread.start()
    return thread
