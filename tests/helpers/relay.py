"""A TCP relay on loopback that delays, resets and refuses connections, as a middlebox may."""

from __future__ import annotations

import queue
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress

RESET, EOF = "reset", "end of file"
"""How a connection is broken."""


class Relay:
    """Passes connections on to a port.

    Attributes:
        address: at which it listens.
        delay: seconds, in each direction.
        lifetime: returns the bytes after which one direction of a new connection is broken.
        how: ``RESET`` or ``EOF``.
        refuses: whether new connections are broken at once.
        broken: how many connections it has broken.
        carried: bytes of each connection so far.
        swallows: positions in ``carried`` of the connections whose bytes, and whose end, it takes
            and never passes on.
    """

    def __init__(self, port: int, delay: float = 0.0, how: str = RESET) -> None:
        self._listener, self._port = socket.create_server(("127.0.0.1", 0)), port
        self.address = self._listener.getsockname()
        self.delay, self.how, self.refuses, self.broken = delay, how, False, 0
        self.lifetime: Callable[[], float] = lambda: float("inf")
        self.carried: list[int] = []
        self.swallows: set[int] = set()
        self._pairs: list[tuple[socket.socket, socket.socket]] = []
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def break_all(self) -> None:
        for pair in self._pairs:
            self._break(pair)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        self.break_all()
        for thread in self._threads:
            thread.join()

    def _start(self, target: Callable[..., None], *arguments: object) -> None:
        self._threads.append(thread := threading.Thread(target=target, args=arguments, daemon=True))
        thread.start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                pair = self._listener.accept()[0], socket.socket()
                if self.refuses or pair[1].connect_ex(("127.0.0.1", self._port)):
                    self._break(pair)
                    continue
                self.carried.append(0)
                self._pairs.append(pair)
                for end in pair:
                    with suppress(OSError):
                        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                for source, target in (pair, pair[::-1]):
                    line: queue.Queue[tuple[float, bytes]] = queue.Queue(64)
                    self._start(self._read, source, line)
                    self._start(self._write, target, line, pair, len(self.carried) - 1)

    def _read(self, source: socket.socket, line: queue.Queue[tuple[float, bytes]]) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                line.put((time.monotonic() + self.delay, data))
        line.put((time.monotonic() + self.delay, b""))

    def _write(self, target, line, pair, index) -> None:
        left = self.lifetime()
        while True:
            due, data = line.get()
            time.sleep(max(0.0, due - time.monotonic()))
            if index in self.swallows:
                if data:
                    continue
                return
            if not data:
                self._break(pair, counts=False)
                return
            with suppress(OSError):
                target.sendall(data[: int(max(0, min(left, len(data))))])
            self.carried[index] += len(data)
            if (left := left - len(data)) < 0:
                self._break(pair)

    def _break(self, pair: tuple[socket.socket, socket.socket], counts: bool = True) -> None:
        self.broken += counts and pair[0].fileno() >= 0
        for end in pair:
            with suppress(OSError):
                if counts and self.how == RESET:
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                end.shutdown(socket.SHUT_RD)  # Wakes the thread that reads, and sends nothing.
            end.close()
