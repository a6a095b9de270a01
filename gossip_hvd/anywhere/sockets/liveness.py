"""Reads the beats by which a peer's exit notifier says that the peer's process is running.

A rank's heartbeats come from a Python thread, so they stop during a call that holds the global
interpreter lock, such as unpickling a large data set. The notifier is a process of its own (see
``exit_notifier``), and goes on.

Two ranks open one more connection for the beats, in the same way as their others, so it passes the
same NAT or tunnel. Each reads from it, and lets its notifier write to it. A TLS session cannot be
handed to another process. So TLS ends after the call, in which the caller has sent a random key,
and each beat is a message authentication code of its sender and its number.
"""

from __future__ import annotations

import hmac
import socket
from contextlib import suppress

from gossip_hvd.anywhere.sockets.channel import Channel
from gossip_hvd.anywhere.sockets.exit_notifier import BEAT_BYTES, beat

MAX_BEATS = 1024
"""The most beats that one call of ``read`` takes."""


class BeatReader:
    """The reading end of a connection for beats; never blocks.

    Args:
        channel: the connection, just after its call.
        peer: the rank at the other end.
        key: that of the call.

    Attributes:
        socket: of the connection.
        quiet: seconds since the last beat, as far as ``read`` was told of them.
    """

    def __init__(self, channel: Channel, peer: int, key: str) -> None:
        channel.stop_encrypting()
        self.socket, self.quiet = channel.socket, 0.0
        self.socket.setblocking(False)
        self._channel, self._peer, self._key = channel, peer, key
        self._unfilled = self._beat = memoryview(bytearray(BEAT_BYTES))
        self._count = 0

    def read(self, seconds: float) -> bool:
        """Return whether a beat has arrived since the last call, which was so many seconds ago.

        Raises:
            OSError: if the connection is broken, or has carried anything other than beats.
        """
        before = self._count
        with suppress(BlockingIOError):
            while self._count < before + MAX_BEATS:
                if not (size := self._channel.recv_into(self._unfilled)):
                    raise ConnectionResetError
                self._unfilled = self._unfilled[size:]
                if not self._unfilled:
                    expected = beat(self._key, self._peer, self._count)
                    if not hmac.compare_digest(self._beat, expected):
                        raise ConnectionAbortedError
                    self._count, self._unfilled = self._count + 1, self._beat
        self.quiet = 0.0 if self._count > before else self.quiet + seconds
        return self._count > before

    def close(self) -> None:
        """End the connection, also for this rank's notifier."""
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()
