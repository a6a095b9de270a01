"""Runs a small process for each rank, which tells the rank's peers when it has ended.

A reset, an end of file or a refused connection does not show that a process has ended: firewalls,
NAT and proxies cause all three. The notifier knows, since it reads from a local socket whose other
end only the rank holds, and which the kernel closes when the rank ends for any reason.

It calls every peer. A peer behind NAT cannot be called, but tries to reconnect at once. So the
notifier of the rank that has listened keeps the port for some seconds, and answers such calls.

This file is also the notifier's program, so it imports the standard library only.
"""

from __future__ import annotations

import json
import os
import selectors
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from importlib.util import module_from_spec, spec_from_file_location
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from gossip_hvd.transport.sockets.channel import Endpoint
    from gossip_hvd.transport.sockets.server import Server

ENDED = "this process has ended"
"""The kind of the notifier's notice, which is a request or an answer."""

TIMEOUT = 5.0
"""Seconds after which the notifier gives up on peers that it has not reached."""

PAUSES = (0.0, 0.1, 0.3)
"""Seconds before each attempt to reach a peer. Few: at the end of a job nobody listens."""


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
        import subprocess  # The notifier itself does without it, and starts sooner.

        self.problem = ""
        listener = [server.listener.fileno()] if server.listener else []
        self._socket, theirs = socket.socketpair()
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
        self._write([server.job, server.tls and server.tls.arguments, notice, listener])

    def add(self, peer: int, endpoint: Endpoint) -> None:
        """Add a peer to those that get the notice."""
        self._write([peer, endpoint])

    def remove(self, peer: int) -> None:
        """Remove a peer from those that get the notice."""
        self._write([peer, None])

    def close(self) -> None:
        """Send the notice now; in a forked child, only close the child's copy of the socket."""
        self._socket.close()

    def _write(self, value: object) -> None:
        with suppress(OSError):  # Without a notifier, peers take this rank's end for silence.
            line = json.dumps(value).encode() + b"\n"
            self._socket.sendall(line, getattr(socket, "MSG_NOSIGNAL", 0))


class _Announcer:
    """Tells peers that the rank has ended.

    Attributes:
        untold: the peers that have not heard it yet.
    """

    def __init__(self, job: int, tls: list[str] | None, notice: object, peers: set[int]) -> None:
        spec = spec_from_file_location("channel", f"{os.path.dirname(__file__)}/channel.py")
        assert spec is not None
        assert spec.loader is not None
        self._protocol: Any = module_from_spec(spec)
        spec.loader.exec_module(self._protocol)
        self._job, self._notice, self._tls = job, notice, tls and self._protocol.Tls(*tls)
        self._peers, self.untold = peers, set(peers)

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
                if peer in self._peers:
                    channel.queue(protocol.encode(self._job, self._notice))
                    channel.flush()
                    self.untold.discard(peer)


def _main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    if os.fork():  # No child of the rank: a program may wait for all its children, or kill them.
        return
    job, tls, notice, descriptors = json.loads(sys.stdin.readline())
    every = dict(map(json.loads, sys.stdin))  # Returns when the rank has ended.
    peers = {peer: endpoint for peer, endpoint in every.items() if endpoint}
    announcer, deadline = _Announcer(job, tls, notice, set(peers)), time.monotonic() + TIMEOUT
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
