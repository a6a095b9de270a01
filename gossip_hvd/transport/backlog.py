"""How many bytes wait in this process's TCP sockets, unsent. It only reads.

A small MPI message is complete once the kernel has its bytes, so MPI cannot say this.
"""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterable
from pathlib import Path

from gossip_hvd.transport import Wire
from gossip_hvd.transport.estimator import MAX_POLL_INTERVAL, QUEUE_TIME
from gossip_hvd.transport.traffic import MIN_PIECE_BYTES, MIN_PIECES, SHALLOW_QUEUE, Traffic

SIOCOUTQNSD = 0x894B
"""The request for a socket's unsent bytes; see ``linux/sockios.h``."""

# Unlike ``fcntl.ioctl`` it keeps Python's lock, which another thread would take after every socket.
_ioctl = ctypes.PyDLL(None).ioctl


class Backlog:
    """Keeps the queue in the sockets shallow during one stage, so that its order holds on the link.

    With latency a window is many segments long, and sends complete at once. The sockets of all
    peers would then share the link, and the slowest connection would leave it idle at the end.
    Sockets that do not move for ``timeout`` seconds belong to a straggler.
    """

    def __init__(self, wire: Wire, traffic: Traffic, timeout: float) -> None:
        self._wire, self._link, self._clock = wire, traffic.link, traffic.clock
        self._unsent, self._changed_at, self._full_until = 0, 0.0, -math.inf
        self._timeout, self._stalled = timeout, False

    def is_full(self) -> bool:
        """Whether sends must wait; never again once a straggler has stalled the sockets."""
        now = self._clock()
        if now >= self._full_until and not self._stalled:  # It takes a system call for each socket.
            before, self._unsent = self._unsent, self._wire.backlog()
            if self._unsent != before:
                self._changed_at = now
            if self._unsent > max(
                MIN_PIECES * MIN_PIECE_BYTES, self._link.rate * SHALLOW_QUEUE * QUEUE_TIME
            ):
                self._full_until = now + MAX_POLL_INTERVAL
                self._stalled = now > self._changed_at + self._timeout
        return now < self._full_until and not self._stalled


def tcp_sockets() -> set[int]:
    """The file descriptors of all TCP connections of this process."""
    descriptors = (int(path.name) for path in Path("/proc/self/fd").glob("[0-9]*"))
    return {descriptor for descriptor in descriptors if _unsent(descriptor) is not None}


def unsent_bytes(sockets: Iterable[int]) -> int:
    """The sum over these file descriptors; a closed one has none."""
    return sum(filter(None, map(_unsent, sockets)))


def _unsent(descriptor: int) -> int | None:
    count, request = ctypes.c_int(), ctypes.c_ulong(SIOCOUTQNSD)
    failed = _ioctl(descriptor, request, ctypes.byref(count))
    return None if failed else count.value
