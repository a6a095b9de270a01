"""How many bytes wait in this process's TCP sockets, unsent. It only reads; Linux only.

A small MPI message is complete once the kernel has its bytes, so MPI cannot say this.
"""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterable
from pathlib import Path

SIOCOUTQNSD = 0x894B
"""The request for a socket's unsent bytes; see ``linux/sockios.h``."""

# Unlike ``fcntl.ioctl`` it keeps Python's lock, which another thread would take after every socket.
_ioctl = ctypes.PyDLL(None).ioctl


def tcp_sockets() -> set[int]:
    """The file descriptors of all TCP connections of this process."""
    descriptors = (int(path.name) for path in Path("/proc/self/fd").glob("[0-9]*"))
    return {descriptor for descriptor in descriptors if _unsent(descriptor) is not None}


def unsent_bytes(sockets: Iterable[int]) -> int:
    """The sum over these file descriptors; a closed one has none."""
    return sum(filter(None, map(_unsent, sockets)))


def _unsent(descriptor: int) -> int | None:
    count, request = ctypes.c_int(), ctypes.c_ulong(SIOCOUTQNSD)
    failed = sys.platform != "linux" or _ioctl(descriptor, request, ctypes.byref(count))
    return None if failed else count.value
