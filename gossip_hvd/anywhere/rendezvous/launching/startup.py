"""Follows the nodes of a launch until their job has begun, and tells each about the others.

A rank cannot tell a peer that is still loading from one that has died or is behind a firewall. The
launcher can, since it reaches every host by ssh. So it tells the waiting ranks which nodes run and
which have ended; ``anywhere/rendezvous/connectivity.py`` is their side.
"""

from __future__ import annotations

import json
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from gossip_hvd.anywhere.rendezvous.arrival import configured_tls
from gossip_hvd.anywhere.rendezvous.connectivity import STATUS
from gossip_hvd.anywhere.rendezvous.launching import relay
from gossip_hvd.anywhere.rendezvous.launching.attended import attendant_command
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host
from gossip_hvd.anywhere.sockets import channel
from gossip_hvd.anywhere.sockets.channel import Address, Endpoint, endpoints_of
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.settings import setting

INTERVAL = 0.1
"""Seconds between two requests to a node."""

Ask = Callable[[dict[str, Any]], list[Any]]
"""Sends a request to all ranks of a node; see ``relay.ask_all``."""


class Failure(NamedTuple):
    """Why a job has not begun: the launcher's last line, and its exit code."""

    line: str
    code: int


class Startup:
    """Keeps one thread for each node of a new job, until that node has begun or ended.

    Args:
        job: the number of the job.

    Attributes:
        failure: None while the job can still begin, and once it has begun.
    """

    def __init__(self, job: int) -> None:
        self._job, self._tls, self._size = job, configured_tls(), 0
        self._lock, self._stack = threading.Lock(), ExitStack()
        self._ranks: dict[int, range] = {}  # by node, as are the next four
        self._stopped: dict[int, threading.Event] = {}
        self._running: set[int] = set()
        self._ended: set[int] = set()
        self._failed: dict[int, Failure] = {}
        self.failure: Failure | None = None

    def follow(self, node: int, host: Host, addresses: Sequence[Address]) -> None:
        """Add the next node, whose ranks listen at these addresses."""
        self._ranks[node] = range(self._size, self._size + len(addresses))
        self._size, self._stopped[node] = self._ranks[node].stop, threading.Event()
        start_thread("startup", self._run, node, host, addresses)

    def report_end(self, node: int, is_certain: bool, failure: Failure | None) -> None:
        """Note that a node has ended.

        Args:
            node: its number.
            is_certain: whether the others may begin without it.
            failure: if given, it ends the job instead, provided that a rank still waits for it.
        """
        self._stopped[node].set()
        with self._lock:
            if failure:
                self._failed[node] = failure
            elif is_certain:
                self._ended.add(node)

    def close(self) -> None:
        """Stop all threads, and end their connections by ssh."""
        with self._lock:
            for stopped in self._stopped.values():
                stopped.set()
            self._stack.close()

    def _run(self, node: int, host: Host, addresses: Sequence[Address]) -> None:
        with self._connection(host, addresses) as ask:
            while not self._stopped[node].wait(INTERVAL):
                with self._lock:
                    failed = dict(self._failed)  # Only answers after a failure say if it matters.
                    request = {
                        "what": STATUS,
                        "running": [self._ranks[one][0] for one in self._running],
                        "ended": [rank for one in self._ended for rank in self._ranks[one]],
                    }
                answers = ask(request)
                if all(one is not None and "missing" not in one for one in answers):
                    return
                for answer in (one for one in answers if one and "missing" in one):
                    self._hear(node, answer, failed)

    def _hear(self, node: int, answer: dict[str, Any], failed: dict[int, Failure]) -> None:
        causes = [Failure(answer["failure"], 1)] if answer["failure"] else []
        causes += [why for one, why in failed.items() if self._ranks[one][0] in answer["missing"]]
        with self._lock:
            self._running.add(node)
            self.failure = self.failure or next(iter(causes), None)

    @contextmanager
    def _connection(self, host: Host, addresses: Sequence[Address]) -> Iterator[Ask]:
        """Reach a node's ranks from its first host; from this one if ssh fails."""
        public = endpoints_of(addresses)
        interface, port = setting("LISTEN") or ("", addresses[0][1])
        local = [
            Endpoint(interface or "127.0.0.1", port, one.slot) if one[:2] == addresses[0] else one
            for one in public
        ]
        if host.is_here:
            yield lambda request: relay.ask_all(local, self._job, request, self._tls)
            return
        ours, theirs = socket.socketpair()
        with self._lock, theirs:
            ssh = subprocess.Popen(
                attendant_command(host.ssh),
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            self._stack.callback(ssh.wait)
            self._stack.callback(ssh.kill)  # Its host may be silent.

        def send(value: object) -> None:
            with suppress(OSError):
                ours.sendall(f"{json.dumps(value)}\n".encode())

        def ask(request: dict[str, Any]) -> list[Any]:
            send(request)
            with suppress(OSError, ValueError):
                for line in filter(lambda line: relay.REPLY in line, lines):
                    return list(json.loads(line.partition(relay.REPLY)[2]))
            return relay.ask_all(public, self._job, request, self._tls)

        with ssh, ours, ours.makefile(errors="replace") as lines:
            send("\n".join(Path(f"{m.__file__}").read_text("utf-8") for m in (channel, relay)))
            send([local, self._job, self._tls and self._tls.arguments])
            yield ask
