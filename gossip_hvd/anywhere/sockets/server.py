"""Answers calls at a machine's port: of peers, of nodes that want to join, and of the launcher.

The ranks of a machine share one port. The rank in slot 0 listens, reads each caller's preamble, and
passes calls for other slots on as file descriptors. So no data is forwarded, and TLS ends at the
rank that was called. If an answer accepts the caller, the connection stays open, and carries the
messages between both ranks from then on. ``channel`` has the protocol and the caller's side.
"""

from __future__ import annotations

import selectors
import socket
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.sockets.channel import MAX_REQUEST, PREAMBLE, Channel, Tls, preamble
from gossip_hvd.anywhere.sockets.channel import TIMEOUT as TIMEOUT
from gossip_hvd.anywhere.sockets.channel import WELCOME as WELCOME
from gossip_hvd.anywhere.sockets.channel import Address as Address
from gossip_hvd.anywhere.sockets.channel import ask as ask
from gossip_hvd.anywhere.sockets.channel import encode as encode
from gossip_hvd.failures.children import off_in_children
from gossip_hvd.failures.threads import start_thread

MAX_CALLERS = 256
"""Callers that are served at the same time; one more displaces the oldest."""

CALLER_TIMEOUT = 60.0
"""Seconds after which a caller that has not been served is dropped."""

PAUSE = 0.1
"""Seconds between two attempts to reach a rank that does not listen yet."""

MAX_WARNINGS = 8
"""Hosts with another secret that are reported; strangers must not fill the log."""

Answer = Callable[[Mapping[str, Any]], dict[str, Any] | None]
"""Returns the answer to a request, whose ``caller`` is the host that it came from; None to close
the connection without one."""

Accept = Callable[[Mapping[str, Any], Channel], None]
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
    """A connection in one of its stages: preamble, handshake and request, answer."""

    deadline: float
    preamble: bytes = b""
    channel: Channel | None = None
    request: dict[str, Any] | None = None
    welcome: bool = False


class Server:
    """Serves callers side by side, in one thread that waits for none of them.

    Args:
        listener: listens at the port. For a rank in another slot than 0, it is a local connection
            over which calls are passed on.
        job: a number that only the ranks of this job know.
        answer: see ``Answer``.
        accept: see ``Accept``.
        tls: if given, callers must have the same secret.
        siblings: local connections to the ranks in slots 1, 2, ….
        address: at which this machine reaches the port; by default the listener's.

    Attributes:
        listener: as given; None for a rank that does not listen itself.
        job: as given.
        answer: as given; it may be replaced.
        accept: as given; it may be replaced.
        tls: as given.
        address: as given.
    """

    def __init__(
        self,
        listener: socket.socket,
        job: int,
        answer: Answer = lambda request: None,
        accept: Accept = lambda request, channel: channel.socket.close(),
        tls: Tls | None = None,
        siblings: Sequence[socket.socket] = (),
        address: Address | None = None,
    ) -> None:
        self.job, self.answer, self.accept, self.tls = job, answer, accept, tls
        self.address = address or local_address(listener)
        self.listener = None if listener.family == socket.AF_UNIX else listener
        self._source = listener
        self._siblings = {preamble(slot, tls): one for slot, one in enumerate(siblings, 1)}
        self._closed = threading.Event()
        self._callers: dict[socket.socket, _Caller] = {}  # the oldest first
        self._reported: set[str] = set()
        self._selector = selectors.DefaultSelector()
        for one in (listener, *siblings):
            one.setblocking(False)
        self._selector.register(listener, selectors.EVENT_READ)
        _open.add(self)
        self._thread = start_thread("server", self._run)

    def close(self) -> None:
        """Stop answering requests."""
        self._closed.set()
        with suppress(OSError):
            self._source.shutdown(socket.SHUT_RDWR)  # Wakes the thread.
        self._thread.join()
        self.close_sockets()
        self._selector.close()

    def close_sockets(self) -> None:
        """Close the sockets in this process only; a forked child and its rank share them."""
        for one in (self._source, *self._siblings.values(), *self._callers):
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
        caller = _Caller(time.monotonic() + CALLER_TIMEOUT)
        try:
            if self.listener:
                connection, _ = self.listener.accept()
            else:
                connection = socket.socket(fileno=socket.recv_fds(self._source, 1, 1)[1][0])
                connection.set_inheritable(False)
                caller.preamble = preamble(0, self.tls)
        except (OSError, IndexError):
            self._closed.wait(PAUSE)  # Too many files are open, or the port is closed.
            return
        connection.setblocking(False)
        self._callers[connection] = caller
        self._selector.register(connection, selectors.EVENT_READ, connection)

    def _serve(self, connection: socket.socket) -> None:
        caller = self._callers[connection]
        try:
            caller.channel = caller.channel or self._route(connection, caller)
            if caller.channel and self._converse(caller.channel, caller):
                assert caller.request is not None
                self._release(connection).settimeout(TIMEOUT)
                self.accept(caller.request, caller.channel)
                return
        except BlockingIOError:
            writes = caller.channel and caller.channel.has_unsent
            events = selectors.EVENT_WRITE if writes else selectors.EVENT_READ
            self._selector.modify(connection, events, connection)
            return
        except Exception as error:  # Whatever a caller sends, the server must go on.
            messages.debug(f"a request was dropped: {error!r}")
        self._release(connection).close()

    def _route(self, connection: socket.socket, caller: _Caller) -> Channel | None:
        """Read the preamble; returns the channel of a call for this rank, and passes others on."""
        while missing := PREAMBLE.size - len(caller.preamble):
            if not (more := connection.recv(missing)):
                raise ConnectionResetError
            caller.preamble += more
        if caller.preamble == preamble(0, self.tls):
            return Channel(connection, self.tls.server if self.tls else None)
        if sibling := self._siblings.get(caller.preamble):
            with suppress(BlockingIOError):  # That rank is stuck; the caller tries again.
                socket.send_fds(sibling, [b"c"], [connection.fileno()])
        return None

    def _converse(self, channel: Channel, caller: _Caller) -> bool:
        """Authenticate, read the request and send the answer; returns whether that accepts."""
        if caller.request is None:
            host = channel.socket.getpeername()[0].removeprefix("::ffff:")
            try:
                channel.handshake()
            except ssl.SSLError as error:
                self._report_wrong_secret(host, error)
                raise
            caller.request = channel.receive_message(self.job, MAX_REQUEST) | {"caller": host}
            if (answer := self.answer(caller.request)) is None:
                return False
            channel.queue(encode(self.job, answer))
            caller.welcome = bool(answer.get(WELCOME))
        channel.flush()
        return caller.welcome

    def _report_wrong_secret(self, host: str, error: ssl.SSLError) -> None:
        is_new = host not in self._reported and len(self._reported) < MAX_WARNINGS
        if is_new and error.reason in ("TLSV1_ALERT_UNKNOWN_CA", "CERTIFICATE_VERIFY_FAILED"):
            self._reported.add(host)
            messages.warn("wrong secret", f"refused {host}, which has another GOSSIP_HVD_SECRET.")

    def _release(self, connection: socket.socket) -> socket.socket:
        if self._callers.pop(connection, None) is not None:
            self._selector.unregister(connection)
        return connection


def local_address(listener: socket.socket) -> Address:
    """Return the address at which a listener's own machine reaches it."""
    host, port = listener.getsockname()[:2]
    return "127.0.0.1" if host in ("0.0.0.0", "::") else host, port
