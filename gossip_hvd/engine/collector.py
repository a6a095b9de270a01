"""Lets Python's garbage collector wait while we make many objects that it need not look at.

Objects that outlive two of its small collections bring the next full one nearer, which visits all
of a framework's objects and takes tenths of a second. Ours are in no cycle.
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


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
