"""A small process beside each rank that tells the rank's peers when it has ended.

A reset, an end of file or a refused connection does not show that a process has ended: firewalls,
NAT and proxies cause all three. The witness knows, since it reads from a local socket whose other
end only the rank holds, and which the kernel closes when the rank ends for any reason.

This file is also the witness's program, so it imports the standard library only.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress

TIMEOUT = 5.0
"""Seconds after which the witness gives up on peers that it has not reached."""

PAUSES = (0.0, 0.1, 0.3)
"""Seconds before each attempt to reach a peer. Few: at the end of a job nobody listens."""


class Witness:
    """Starts the witness of this process.

    Args:
        notice: the bytes that it sends to each peer.

    Attributes:
        problem: why there is no witness; empty if there is one.
    """

    def __init__(self, notice: bytes) -> None:
        import subprocess  # The witness itself does without it, and starts sooner.

        self.problem = ""
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                subprocess.run(
                    [sys.executable, "-I", "-S", os.path.abspath(__file__)],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    start_new_session=True,  # Signals to the rank's process group spare it.
                    check=True,
                )
            except (OSError, subprocess.SubprocessError) as error:
                self.problem = str(error)
        self._write(notice.hex())

    def add(self, peer: int, address: tuple[str, int]) -> None:
        """Have the notice sent to one more peer."""
        self._write([peer, address])

    def remove(self, peer: int) -> None:
        """Do not have it sent to this peer."""
        self._write([peer, None])

    def close(self) -> None:
        """Have it sent now; in a forked child, only close the child's copy of the socket."""
        self._socket.close()

    def _write(self, value: object) -> None:
        with suppress(OSError):  # Without a witness, peers take this rank's end for silence.
            self._socket.sendall(json.dumps(value).encode() + b"\n", socket.MSG_NOSIGNAL)


def _tell(address: tuple[str, int], notice: bytes) -> None:
    for pause in PAUSES:
        time.sleep(pause)
        with suppress(OSError), socket.create_connection(address, TIMEOUT) as connection:
            connection.sendall(notice)
            if connection.recv(1 << 10):
                return


def _main() -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    if os.fork():  # No child of the rank: a program may wait for all its children, or kill them.
        return
    notice = bytes.fromhex(json.loads(sys.stdin.readline()))
    peers = dict(map(json.loads, sys.stdin))  # Returns when the rank has ended.
    threads = [
        threading.Thread(target=_tell, args=(tuple(address), notice), daemon=True)
        for address in filter(None, peers.values())
    ]
    deadline = time.monotonic() + TIMEOUT
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


if __name__ == "__main__":
    _main()
