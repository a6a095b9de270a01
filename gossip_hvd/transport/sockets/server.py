"""Answers requests at a rank's port: of peers, of nodes that want to join, and of the launcher.

A request is a header and a JSON object, and so is its answer. If the answer accepts the caller, the
connection stays open, and carries the messages between both ranks from then on.
"""

from __future__ import annotations

import json
import logging
import selectors
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from gossip_hvd.failures.children import off_in_children

log = logging.getLogger("gossip_hvd")

Address = tuple[str, int]
"""Host and port."""

HEADER = struct.Struct("<8sqq")
"""``MARK``, the number of the job, and the length of the JSON text that follows."""

MARK = b"gossip2\n"
"""Every request and every answer starts with these bytes."""

MAX_REQUEST, MAX_ANSWER = 1 << 16, 1 << 24
"""The maximum lengths of the JSON text."""

MAX_CALLERS = 256
"""Callers that are served at the same time; one more displaces the oldest."""

TIMEOUT = 5.0
"""Seconds that a caller waits for its connection, and for each part of the answer, by default."""

CALLER_TIMEOUT = 60.0
"""Seconds after which a caller that has not been served is dropped."""

PAUSE = 0.1
"""Seconds between two attempts to reach a rank that does not listen yet."""

WELCOME = "welcome"
"""An answer accepts the caller if it has a true value for this key."""

Answer = Callable[[Mapping[str, Any]], dict[str, Any] | None]
"""Returns the answer to a request; None to close the connection without one."""

Accept = Callable[[Mapping[str, Any], socket.socket], None]
"""Receives the request and the connection of a caller that is accepted."""


_open: weakref.WeakSet[Server] = weakref.WeakSet()


@off_in_children
def close_servers() -> None:
    """Close the sockets that a forked child has inherited.

    Otherwise the port would stay in use after the rank has ended.
    """
    for server in list(_open):
        server.close_sockets()


@dataclass
class _Caller:
    """A connection whose request is being read, or whose answer is being written."""

    deadline: float
    received: bytearray = field(default_factory=bytearray)
    request: dict[str, Any] | None = None
    unsent: bytes = b""
    welcome: bool = False


class Server:
    """Serves callers side by side, in one thread that waits for none of them.

    Args:
        listener: listens at this rank's address.
        job: a number that only the ranks of this job know.
        answer: see ``Answer``.
        accept: see ``Accept``.
    """

    def __init__(self, listener: socket.socket, job: int, answer: Answer, accept: Accept) -> None:
        self._listener, self._job, self._answer, self._accept = listener, job, answer, accept
        self._closed = threading.Event()
        self._callers: dict[socket.socket, _Caller] = {}  # the oldest first
        self._selector = selectors.DefaultSelector()
        listener.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ)
        _open.add(self)
        self._thread = threading.Thread(target=self._run, name="gossip-server", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop answering requests."""
        self._closed.set()
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # Wakes the thread.
        self._thread.join()
        self.close_sockets()
        self._selector.close()

    def close_sockets(self) -> None:
        """Close the sockets in this process only; a forked child and its rank share them."""
        for one in (self._listener, *self._callers):
            one.close()

    def _run(self) -> None:
        while not self._closed.is_set():
            for event, _ in self._selector.select(1.0):
                if event.data is None:
                    self._take_call()
                else:
                    self._serve(event.data)
            for connection, caller in list(self._callers.items()):
                if len(self._callers) <= MAX_CALLERS and time.monotonic() < caller.deadline:
                    break
                self._release(connection).close()

    def _take_call(self) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError:
            self._closed.wait(PAUSE)  # Too many files are open, or this server is closed.
            return
        connection.setblocking(False)
        self._callers[connection] = _Caller(time.monotonic() + CALLER_TIMEOUT)
        self._selector.register(connection, selectors.EVENT_READ, connection)

    def _serve(self, connection: socket.socket) -> None:
        caller = self._callers[connection]
        try:
            if caller.request is None:
                self._read(connection, caller)
            if caller.request is None:
                return
            caller.unsent = caller.unsent[connection.send(caller.unsent, socket.MSG_NOSIGNAL) :]
            if caller.unsent:
                return
            if caller.welcome:
                connection.settimeout(TIMEOUT)
                self._accept(caller.request, self._release(connection))
                return
        except BlockingIOError:
            return
        except Exception as error:  # Whatever a caller sends, the server must go on.
            log.debug("a request was dropped: %r", error)
        self._release(connection).close()

    def _read(self, connection: socket.socket, caller: _Caller) -> None:
        """Read a part of the request; once it is complete, prepare the answer."""
        caller.request = _receive(connection, caller.received, self._job, MAX_REQUEST)
        if caller.request is not None:
            if (answer := self._answer(caller.request)) is None:
                raise ValueError(caller.request)
            caller.unsent, caller.welcome = encode(self._job, answer), bool(answer.get(WELCOME))
            self._selector.modify(connection, selectors.EVENT_WRITE, connection)

    def _release(self, connection: socket.socket) -> socket.socket:
        if self._callers.pop(connection, None) is not None:
            self._selector.unregister(connection)
        return connection


def ask(
    address: Address, job: int, request: Mapping[str, Any], timeout: float = TIMEOUT
) -> tuple[dict[str, Any], socket.socket] | None:
    """Send a request to a rank of a running job, and wait for the answer.

    Returns:
        The answer and the connection, which is open only if the answer accepts this caller. None if
        no rank of this job answers at the address.
    """
    try:
        connection = socket.create_connection(address, timeout=timeout)
    except OSError:
        return None
    answer, received = None, bytearray()
    with suppress(OSError, ValueError, RecursionError):
        # A call to a local port at which nobody listens may be connected with itself.
        if connection.getsockname() != connection.getpeername():
            connection.sendall(encode(job, request), socket.MSG_NOSIGNAL)
            while answer is None:
                answer = _receive(connection, received, job, MAX_ANSWER)
    if answer is None or not answer.get(WELCOME):
        connection.close()
    return None if answer is None else (answer, connection)


def encode(job: int, content: Mapping[str, Any]) -> bytes:
    """A request or an answer, as it is sent."""
    text = json.dumps(content).encode()
    return HEADER.pack(MARK, job, len(text)) + text


def _receive(
    connection: socket.socket, received: bytearray, job: int, limit: int
) -> dict[str, Any] | None:
    """Read once, and never past the end of a request or an answer; returns it if it is complete.

    Raises:
        OSError: if the connection has ended.
        ValueError: if the sender is another program, or belongs to another job.
    """
    if not (more := connection.recv(min(_missing(received, job, limit), 1 << 16))):
        raise ConnectionResetError
    received += more
    if _missing(received, job, limit):
        return None
    content = json.loads(received[HEADER.size :])
    if not isinstance(content, dict):
        raise ValueError(content)
    return content


def _missing(received: bytearray, job: int, limit: int) -> int:
    """Bytes that are missing of the header, or else of the text."""
    if len(received) < HEADER.size:
        return HEADER.size - len(received)
    mark, senders_job, length = HEADER.unpack_from(received)
    if (mark, senders_job) != (MARK, job) or not 0 <= length <= limit:
        raise ValueError(mark)
    return int(HEADER.size + length - len(received))
