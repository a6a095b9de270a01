"""Pauses Python's garbage collector where a collection would cost time, or could deadlock.

Objects that outlive two of its small collections bring the next full one nearer, which visits all
of a framework's objects and takes tenths of a second. Ours are in no cycle.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


@contextmanager
def collector_paused() -> Iterator[None]:
    """Within it, nothing is collected; a collector that the program has turned off stays off."""
    if enabled := gc.isenabled():  # Otherwise another thread may just turn it on again.
        gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def frame_of_thread(thread: int) -> FrameType | None:
    """Return the innermost frame of the thread with this identifier; None if it has ended.

    Before Python 3.11.9, ``sys._current_frames`` may start a collection while it holds the lock of
    the interpreter's threads. The whole process freezes if the garbage needs that lock too, as a
    ``threading.local`` does (CPython's issue 106883).
    """
    if thread == threading.get_ident():
        return sys._getframe(1)
    with collector_paused():
        return sys._current_frames().get(thread)
