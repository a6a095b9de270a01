"""Fits the send buffers of the sockets between ranks to the measured link.

Requests, MPI's handshakes and TCP's acknowledgements wait behind all that a buffer holds, and the
other direction pauses meanwhile. But a buffer that runs empty between two polls limits the link. So

    buffer = rate · (round trip + HELD) .

MPI does not show its sockets. They are known by their first size, ``FIRST``, which nobody else
uses; so a size that the user has given to MPI stays.
"""

from __future__ import annotations

import ctypes
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from weakref import WeakKeyDictionary

from gossip_hvd.transport.link import Link

FIRST = (1 << 16) + 72
"""Bytes of a new socket's buffer, and of the smallest. Linux takes and reports twice as many."""

LARGEST = 1 << 20
"""Bytes from which the system chooses the size."""

HELD = 1.5e-3
"""Seconds of the link's traffic that a buffer holds; more than pass between two polls."""

SO_BUF_LOCK = 72
"""With this option set to 0, Linux 5.14 and newer choose a buffer's size again."""

MIN_RTT = 37
"""Which number of ``TCP_INFO`` is the shortest round trip, in microseconds."""


class SendBuffers:
    """The buffers of one process, which all its models share."""

    def __init__(self) -> None:
        self._rates: WeakKeyDictionary[Link, float] = WeakKeyDictionary()
        self._inodes: set[int] = set()
        self._rate = self._due = self._farthest = 0.0
        self._lock = threading.Lock()

    def fit(self, link: Link) -> None:
        """Set the sizes if the rate has changed, and now and then for new connections.

        The link learns how far away the farthest peer is.
        """
        with self._lock:
            self._rates[link] = link.rate
            rate = max(self._rates.values())
            if not self._rate / 1.25 <= rate <= 1.25 * self._rate or time.monotonic() >= self._due:
                self._resize_all(rate)
            if self._farthest:  # one round trip for the request, one for MPI's handshake
                link.longest_trip = 2 * self._farthest

    def _resize_all(self, rate: float) -> None:
        # Python's own sockets would change or close what belongs to others.
        libc, used, trips = ctypes.CDLL(None), time.thread_time(), [0.0]
        with suppress(OSError):  # without /proc
            for descriptor in self._ours(libc):
                trips.append(trip := _round_trip(libc, descriptor))
                _resize(libc, descriptor, round(rate * (trip + HELD)))
        self._farthest = max(trips)
        self._rate, self._due = rate, time.monotonic() + 1000 * (time.thread_time() - used)

    def _ours(self, libc: ctypes.CDLL) -> Iterator[int]:
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            if size := _get(libc, descriptor, socket.SOL_SOCKET, socket.SO_SNDBUF):
                with suppress(OSError):  # It has just been closed.
                    inode = os.fstat(descriptor).st_ino
                    if size == 2 * FIRST or inode in self._inodes:
                        self._inodes.add(inode)
                        yield descriptor


def _round_trip(libc: ctypes.CDLL, descriptor: int) -> float:
    """The shortest of a connection, in seconds; 0 if none is known."""
    return 1e-6 * max(0, _get(libc, descriptor, socket.IPPROTO_TCP, socket.TCP_INFO, MIN_RTT))


def _resize(libc: ctypes.CDLL, descriptor: int, size: int) -> None:
    wanted = min(max(FIRST, size), 1 << 29)
    _set(libc, descriptor, socket.SO_SNDBUF, wanted)
    # The system grants more to its own choice than to a program's.
    if wanted > min(LARGEST, _get(libc, descriptor, socket.SOL_SOCKET, socket.SO_SNDBUF)):
        _set(libc, descriptor, SO_BUF_LOCK, 0)


def _get(libc: ctypes.CDLL, descriptor: int, level: int, option: int, index: int = 0) -> int:
    """One number of a socket's option; 0 if there is none."""
    numbers = (ctypes.c_int * (index + 1))()
    size = ctypes.c_uint(ctypes.sizeof(numbers))
    libc.getsockopt(descriptor, level, option, numbers, ctypes.byref(size))
    return int(numbers[index])


def _set(libc: ctypes.CDLL, descriptor: int, option: int, value: int) -> None:
    number = ctypes.c_int(value)
    size = ctypes.sizeof(number)
    libc.setsockopt(descriptor, socket.SOL_SOCKET, option, ctypes.byref(number), size)


fit = SendBuffers().fit
