"""An emulated slow link beneath a rank's sockets, for machines that meet or are launched.

Everything that the rank writes to other nodes is held back, so heartbeats, votes, acknowledgments
and broadcasts pay for the link as rounds do. A thread writes the bytes to their socket when they
have had their time on the link and half a round trip has passed. Like the kernel, it does so
whether or not the rank polls. Each rank has an equal part of its node's bandwidth. Only sending is
limited, and there is no slow start and no packet loss.
"""

from __future__ import annotations

import socket
import threading
import time
from collections import deque
from collections.abc import Collection
from contextlib import suppress

from gossip_hvd.failures.threads import start_thread

SLICE, MIN_SLICE_BYTES = 0.025, 1500
"""Seconds of the link that a connection takes at a time, so that connections share it evenly."""

RETRY = 1e-3
"""Seconds after which a socket that was full is tried again."""


class EmulatedUplink:
    """One rank's part of its node's link.

    Args:
        bits: per second, of the node.
        round_trip: seconds.
        near: the ranks of the node, which are reached at full speed.
    """

    def __init__(self, bits: float, round_trip: float, near: Collection[int]) -> None:
        self.round_trip, self.near = round_trip, near
        self._rate = bits / 8 / len(near)
        self._busy_until = self._urgent_until = 0.0
        # By socket: the bytes on their way, each with the time at which they leave the link.
        self._held: dict[socket.socket, deque[tuple[float, bytes]]] = {}
        self._changed, self._is_closed = threading.Condition(), False
        self._thread = start_thread("emulated-link", self._run)

    def send(self, connection: socket.socket, data: bytes | memoryview, *, urgent: bool) -> int:
        """Take some bytes, as a socket does that never blocks; returns how many.

        ``urgent`` bytes overtake those of other connections, as a few packets of an idle connection
        do on a real link. They use up bandwidth all the same.
        """
        with self._changed:
            now, held = time.monotonic(), self._held.get(connection, deque())
            if held and not self._is_on_time(held, now):
                return 0
            taken = bytes(data[: max(MIN_SLICE_BYTES, round(SLICE * self._rate))])
            seconds = len(taken) / self._rate
            leaves_at = self._busy_until = max(self._busy_until, now) + seconds
            if urgent:
                leaves_at = self._urgent_until = max(self._urgent_until, now) + seconds
            held.append((leaves_at, taken))
            self._held[connection] = held
            self._changed.notify_all()
            return len(taken)

    def backlog(self) -> int:
        """Bytes that have not had their time on the link."""
        return max(0, round((self._busy_until - time.monotonic()) * self._rate))

    def discard(self, connection: socket.socket) -> None:
        """Drop what is held for a socket; call it before the socket is closed."""
        with self._changed:
            self._held.pop(connection, None)

    def close(self, timeout: float) -> None:
        """Deliver what is held, for so many seconds at most, and end the thread."""
        with self._changed:
            self._changed.wait_for(lambda: not self._held, timeout)
            self._is_closed = True
            self._changed.notify_all()
        self._thread.join()

    def _is_on_time(self, held: deque[tuple[float, bytes]], now: float) -> bool:
        """Whether neither the link nor a full socket keeps a connection's bytes waiting."""
        return held[-1][0] < now + SLICE and now < held[0][0] + self.round_trip / 2 + SLICE

    def _run(self) -> None:
        with self._changed:
            while not self._is_closed:
                pauses = [self._deliver(one, held) for one, held in list(self._held.items())]
                self._changed.notify_all()
                self._changed.wait(min(filter(None, pauses), default=None))

    def _deliver(self, connection: socket.socket, held: deque[tuple[float, bytes]]) -> float:
        """Write the bytes that are due; returns the seconds until more are, or 0 for never."""
        with suppress(OSError):  # The rank finds a broken connection when it reads.
            while held:
                left_at, data = held[0]
                if (pause := left_at + self.round_trip / 2 - time.monotonic()) > 0:
                    return pause
                with suppress(BlockingIOError):
                    data = data[connection.send(data, socket.MSG_NOSIGNAL) :]
                if data:
                    held[0] = left_at, data
                    return RETRY
                held.popleft()
        del self._held[connection]
        return 0.0
