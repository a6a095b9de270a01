"""Lets MPI move all bytes that can move now, without Python's lock.

Open MPI reads or writes at most one fragment each time it is called. A caller that sleeps after
each call limits the link, and MPI's own waits never sleep. MPI does not say whether a call has
moved bytes, but the call's processor time does: so it is called until one is short.
"""

from __future__ import annotations

import ctypes
import functools
import time
from collections.abc import Callable
from typing import Any

from gossip_hvd.buffer.compiled import library

FRAGMENT = 5e-6
"""Processor seconds that a call takes longer, at least, if it moves a fragment."""

LONGEST = 1e-3
"""Processor seconds after which the caller looks for complete messages, also if bytes flow."""


class Pump:
    """Calls MPI while this moves bytes, of whichever communicator.

    Args:
        mpi: mpi4py's module ``MPI``.
    """

    def __init__(self, mpi: Any) -> None:
        self._loop = _compiled(mpi) or functools.partial(_loop, mpi.COMM_SELF.Iprobe)
        self._idle = LONGEST

    def __call__(self) -> None:
        """Return when nothing moves, or after ``LONGEST`` seconds."""
        last = self._loop(2 * self._idle + FRAGMENT, LONGEST)
        # An idle call is the shortest of all; it becomes longer with every new connection.
        self._idle = min(last, self._idle + FRAGMENT / 100)


def _loop(call: Callable[[], object], idle: float, longest: float) -> float:
    """Call until it takes ``idle`` seconds or less; returns the seconds of the last call."""
    begin = now = time.thread_time()
    while True:
        call()
        before, now = now, time.thread_time()
        if now - before <= idle or now - begin >= longest:
            return now - before


@functools.cache
def _compiled(mpi: Any) -> Callable[[float, float], float] | None:
    """The same loop in ``pump.c``; None if mpi4py's library does not lead to ``MPI_Iprobe``."""
    probe = getattr(ctypes.CDLL(mpi.__file__), "MPI_Iprobe", None)
    if probe is None:
        return None
    loop = library().gossip_pump
    loop.argtypes = [*[ctypes.c_void_p] * 2, *[ctypes.c_int] * 2, *[ctypes.c_double] * 2]
    loop.restype = ctypes.c_double
    handle = mpi._handleof(mpi.COMM_SELF)  # mpi4py 3 has no Comm.handle.
    return functools.partial(loop, probe, handle, mpi.ANY_SOURCE, mpi.ANY_TAG)
