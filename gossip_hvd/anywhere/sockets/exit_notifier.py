"""Runs a small process for each rank, which tells the rank's peers that it runs, or has ended.

A reset, an end of file or a refused connection does not show that a process has ended: firewalls,
NAT and proxies cause all three. The notifier knows, since it reads from a local socket whose other
end only the rank holds, and which the kernel closes when the rank ends for any reason.

It calls every peer. A peer behind NAT cannot be called, but tries to reconnect at once. So the
notifier of the rank that has listened keeps the port for some seconds, and answers such calls.

Until then it sends *beats* to the peers of a fault-tolerant job, unless the rank is stopped; see
``liveness``. On a machine that sleeps, or in a container that is paused, it does not run either.

A full or broken disk may be why the rank has ended, so the notifier loads all that it needs at its
start. This file is also the notifier's program, so it imports the standard library only.
"""

from __future__ import annotations

import hmac
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from contextlib import suppress
from importlib.util import module_from_spec, spec_from_file_location
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gossip_hvd.anywhere.sockets.channel import Endpoint
    from gossip_hvd.anywhere.sockets.server import Server

ENDED = "this process has ended"
"""The kind of the notifier's notice, which is a request or an answer."""

TIMEOUT = 5.0
"""Seconds after which the notifier gives up on peers that it has not reached."""

PAUSES = (0.0, 0.1, 0.3)
"""Seconds before each attempt to reach a peer. Few: at the end of a job nobody listens."""

BEAT_INTERVAL, BEAT_BYTES = 0.25, 16
"""Seconds between two beats, and the size of one."""


def beat(key: str, sender: int, number: int) -> bytes:
    """Return a beat of a rank, on the connection that has this key."""
    return hmac.digest(key.encode(), f"{sender} {number}".encode(), "sha256")[:BEAT_BYTES]


class ExitNotifier:
    """Starts the exit notifier of this process.

    Args:
        server: that of this rank; the notifier uses its job number, its secret and its port.
        rank: this one.
        instance: the random number of this process.

    Attributes:
        problem: why there is no notifier; empty if there is one.
    """

    def __init__(self, server: Server, rank: int, instance: int) -> None:
        self.problem = ""
        listener = [server.listener.fileno()] if server.listener else []
        self._socket, theirs = socket.socketpair()
        self._socket.setblocking(True)  # Whatever default timeout the program has set.
        with theirs:
            try:
                subprocess.run(
                    [sys.executable, "-I", "-S", os.path.abspath(__file__)],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    pass_fds=listener,
                    cwd="/",
                    start_new_session=True,  # Signals to the rank's process group spare it.
                    check=True,
                )
            except (OSError, subprocess.SubprocessError) as error:
                self.problem = str(error)
        notice = {"what": ENDED, "rank": rank, "from": instance}
        tls = server.tls and server.tls.arguments
        self._write(["start", server.job, tls, notice, listener, os.getpid()])

    def add(self, peer: int, endpoint: Endpoint) -> None:
        """Add a peer to those that get the notice."""
        self._write(["add", peer, endpoint])

    def remove(self, peer: int) -> None:
        """Remove a peer from those that get the notice."""
        self._write(["remove", peer])

    def send_beats(self, connection: socket.socket, key: str) -> None:
        """Let the notifier send beats over a connection, until that is shut down or breaks."""
        self._write(["beat", key], connection)

    @property
    def has_died(self) -> bool:
        """Whether the notifier has been killed, or has failed, while this rank runs."""
        try:
            return not self._socket.recv(1, socket.MSG_DONTWAIT)
        except OSError as error:
            return isinstance(error, ConnectionError)

    def close(self) -> None:
        """Send the notice now; in a forked child, only close the child's copy of the socket."""
        self._socket.close()

    def _write(self, order: list[Any], connection: socket.socket | None = None) -> None:
        with suppress(OSError):  # Without a notifier, peers take this rank's end for silence.
            line, sent = json.dumps(order).encode() + b"\n", 0
            if connection is not None:
                descriptor = connection.fileno().to_bytes(4, sys.byteorder)
                rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor)]
                sent = self._socket.sendmsg([line[:1]], rights, socket.MSG_NOSIGNAL)
            self._socket.sendall(line[sent:], socket.MSG_NOSIGNAL)


class _Beats:
    """Sends beats while the rank's process runs."""

    def __init__(self, rank: int, process: int) -> None:
        self._rank, self._process = rank, process
        self._connections: dict[socket.socket, tuple[str, int]] = {}  # key and beats so far

    def add(self, connection: socket.socket, key: str) -> None:
        """Send beats over one more connection."""
        self._connections[connection] = key, 0

    def send(self) -> None:
        """Send one beat over every connection, and close those that are broken."""
        if not (self._connections and _is_running(self._process)):
            return
        for connection, (key, number) in list(self._connections.items()):
            try:
                connection.send(
                    beat(key, self._rank, number), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
                )
                self._connections[connection] = key, number + 1
            except BlockingIOError:
                continue  # The peer has many that it has not read.
            except OSError:
                del self._connections[connection]
                connection.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections:
            connection.close()


def _is_running(process: int) -> bool:
    """Whether a process exists, and neither a signal nor a debugger has stopped it."""
    try:
        with open(f"/proc/{process}/stat", "rb") as file:
            state = file.read().rpartition(b")")[2]
    except OSError:
        return False
    return state.strip()[:1] not in (b"", b"T", b"t", b"Z", b"X")


class _Orders:
    """Reads the lines that the rank writes to the notifier's input.

    Attributes:
        connections: those that came with the lines, and have not been taken yet.
        is_over: whether the rank has ended.
    """

    def __init__(self) -> None:
        self._socket, self._text = socket.socket(fileno=0), b""
        self.connections: deque[socket.socket] = deque()
        self.is_over = False

    def next(self, seconds: float | None = None) -> list[Any]:
        """Return the next order; it is empty if none comes in time, or the rank has ended."""
        self._socket.settimeout(seconds)
        with suppress(TimeoutError, BlockingIOError):
            while b"\n" not in self._text and not self.is_over:
                data, descriptors, *_ = socket.recv_fds(self._socket, 1 << 16, 16)
                self.connections += (socket.socket(fileno=one) for one in descriptors)
                self._text, self.is_over = self._text + data, not data
        if b"\n" not in self._text:
            return []
        line, self._text = self._text.split(b"\n", 1)
        return list(json.loads(line))


class _Announcer:
    """Tells peers that the rank has ended.

    Attributes:
        peers: by rank, the endpoints of those that are to hear it.
        untold: the peers that have not heard it yet.
    """

    def __init__(self, job: int, tls: list[str] | None, notice: object) -> None:
        spec = spec_from_file_location("channel", f"{os.path.dirname(__file__)}/channel.py")
        assert spec is not None
        assert spec.loader is not None
        self._protocol: Any = module_from_spec(spec)
        spec.loader.exec_module(self._protocol)
        self._job, self._notice, self._tls = job, notice, tls and self._protocol.Tls(*tls)
        self.peers: dict[int, list[Any]] = {}
        self.untold: set[int] = set()
        "".encode("idna")  # Python would load this codec from disk in the first call.

    def call(self, peer: int, endpoint: list[Any]) -> None:
        """Call a peer, a few times if need be."""
        for pause in PAUSES:
            time.sleep(pause)
            if self._protocol.ask(endpoint, self._job, self._notice, TIMEOUT / 2, self._tls):
                self.untold.discard(peer)
                return

    def answer(self, connection: socket.socket) -> None:
        """Give the notice to a caller, if it is a peer."""
        protocol, tls = self._protocol, self._tls
        with connection, suppress(OSError, ValueError):
            connection.setblocking(True)
            expected = protocol.preamble(0, tls)
            if connection.recv(len(expected), socket.MSG_WAITALL) == expected:
                channel = protocol.Channel(connection, tls and tls.server)
                channel.handshake()
                peer = channel.receive_message(self._job, protocol.MAX_REQUEST).get("rank")
                if peer in self.peers:
                    channel.queue(protocol.encode(self._job, self._notice))
                    channel.flush()
                    self.untold.discard(peer)


def _attend(orders: _Orders, announcer: _Announcer, beats: _Beats) -> None:
    """Follow the rank's orders and send beats, until the rank has ended."""
    due = time.monotonic()
    while not orders.is_over:
        match orders.next(max(0.0, due - time.monotonic())):
            case ["add", peer, endpoint]:
                announcer.peers[peer] = endpoint
            case ["remove", peer]:
                announcer.peers.pop(peer, None)
            case ["beat", key] if orders.connections:
                beats.add(orders.connections.popleft(), key)
        if time.monotonic() >= due:
            beats.send()
            due = time.monotonic() + BEAT_INTERVAL
    beats.close()


def _main() -> None:
    # A scheduler sends the signals that are meant for the rank to every process of the job.
    for number in set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP, signal.SIGCHLD}:
        signal.signal(number, signal.SIG_IGN)
    if os.fork():  # No child of the rank: a program may wait for all its children, or kill them.
        return
    orders = _Orders()
    _, job, tls, notice, descriptors, process = orders.next()
    announcer = _Announcer(job, tls, notice)
    _attend(orders, announcer, _Beats(notice["rank"], process))
    peers, deadline = announcer.peers, time.monotonic() + TIMEOUT
    announcer.untold.update(peers)
    calls = [
        threading.Thread(target=announcer.call, args=one, daemon=True) for one in peers.items()
    ]
    for thread in calls:
        thread.start()
    # A rank that closes its port, as at the end of a job, closes it for this process too.
    for descriptor in descriptors:
        with suppress(OSError), socket.socket(fileno=descriptor) as listener:
            selector = selectors.DefaultSelector()
            selector.register(listener, selectors.EVENT_READ)
            while announcer.untold and time.monotonic() < deadline:
                if selector.select(0.05):
                    with suppress(BlockingIOError):
                        caller = listener.accept()[:1]
                        threading.Thread(target=announcer.answer, args=caller, daemon=True).start()
    for thread in calls:
        thread.join(max(0.0, deadline - time.monotonic()))


if __name__ == "__main__":
    _main()
