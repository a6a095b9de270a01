"""Connects the ranks of all nodes with each other, and again whenever a connection breaks.

Of two ranks, always the same one calls: the higher one of those that start together, or the one
that joins. Each process has a random *instance* number, which its peers learn when they first meet
it. So another process with the same rank, or at the same address, is never taken for it.
"""

from __future__ import annotations

import logging
import resource
import secrets
import socket
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.transport.sockets.links import Links
from gossip_hvd.transport.sockets.server import TIMEOUT, WELCOME, Answer, Server, ask, encode
from gossip_hvd.transport.sockets.server import Address as Address
from gossip_hvd.transport.sockets.streams import CONTROL, Peer
from gossip_hvd.transport.sockets.witness import Witness

log = logging.getLogger("gossip_hvd")

CONNECT, ENDED = "connect", "this process has ended"
"""Requests of a rank and of its witness."""

NEVER_COME, MISSED = "these ranks will never come", "is this rank still missed"
"""Requests of the launcher, to a rank that starts."""

WHO = "who takes part"
"""A request for the ranks of a running job and their addresses."""

BULK_STREAMS = 8
"""Connections to a peer for large messages: enough for 1 Gbit/s at a round trip of 200 ms."""

MAX_BULK_STREAMS = 1024
"""The most to all peers together; nor do they take more than a quarter of the open file limit."""

FIRST_PAUSE, CONTROL_PAUSE, BULK_PAUSE = 0.005, 0.2, 2.0
"""Seconds between two attempts to connect: at first, and at most for each kind of stream."""

TELL_EXCLUDED = 60.0
"""Seconds for which a rank that the others continue without is still called, to be told so."""


class Mesh(Links):
    """Links that make their own connections, and whose end a witness confirms to the peers.

    Args:
        rank: this one.
        addresses: by rank, those of the ranks that start together, including this one.
        job: a number that only the ranks of this job know.
        listener: listens at this rank's address; it is taken over.
        timeout: seconds for which a peer may be silent.

    Attributes:
        instance: of this process.
        answer_others: answers all other requests. A caller that it accepts must be introduced.
    """

    def __init__(
        self,
        rank: int,
        addresses: Mapping[int, Address],
        job: int,
        listener: socket.socket,
        timeout: float = TIMEOUT,
    ) -> None:
        self.instance = secrets.randbits(62)
        self.answer_others: Answer = lambda request: None
        self._job, self._size, self._starting = job, len(addresses), True
        self._instances: dict[int, int] = {}
        self._called: dict[int, Address] = {}  # the peers that this rank calls
        self._calling: set[tuple[int, int]] = set()  # peer and stream
        self._witness = Witness(encode(job, {"what": ENDED, "rank": rank, "from": self.instance}))
        if self._witness.problem:
            log.warning(
                "rank %d cannot start the process that would confirm its end (%s): if it is lost, "
                "the others continue only if they are the majority.",
                *(rank, self._witness.problem),
            )
        super().__init__(rank, {}, timeout)
        others = sorted(addresses.keys() - {rank})
        with self._lock:
            for peer in others:
                self._add_peer(peer, addresses[peer], calls=peer < rank)
            for peer in others:
                self._connections_changed(peer)
        own = socket.socket(fileno=listener.detach())
        self._server = Server(own, job, self._answer, self._accept)

    def wait_for_peers(self, seconds: float) -> list[int]:
        """Wait until all peers are met or have ended; returns those that are still missing."""
        deadline = time.monotonic() + seconds
        while True:
            with self._lock:
                self.poll()
                missing = sorted(self._peers.keys() - self._instances.keys() - self._ended)
                if not missing or time.monotonic() > deadline:
                    self._starting = False
                    return missing
            time.sleep(0.01)

    def introduce(self, peer: int, address: Address, instance: int, calls: bool) -> None:
        """Add a peer that has not started with this rank; ``calls`` if this rank has called it."""
        with self._lock:
            self._instances[peer] = instance
            self._add_peer(peer, address, calls)

    def knows(self, peer: int, instance: int) -> bool:
        """Whether this process is the one that was met as this rank."""
        return peer in self._instances and self._instances[peer] == instance

    def exclude(self, peer: int) -> None:
        """See ``Links.exclude``. The peer is not told of this rank's end: it must not take over."""
        with self._lock:
            self._witness.remove(peer)
            super().exclude(peer)

    def close(self) -> None:
        """Close all connections and the port; for its peers this rank has then ended."""
        self._server.close()
        super().close()

    def close_sockets(self) -> None:
        """See ``Links.close_sockets``."""
        super().close_sockets()
        self._witness.close()

    def _add_peer(self, peer: int, address: Address, calls: bool) -> None:
        self._peers.setdefault(peer, Peer())
        self._witness.add(peer, address)
        if calls:
            self._called[peer] = address

    # Calls of this rank ----------------------------------------------------------------------

    def _connections_changed(self, peer: int) -> None:
        for stream in range(1 + bulk_streams(len(self._peers) - len(self._excluded))):
            if self._lacks(peer, stream) and (peer, stream) not in self._calling:
                # Python 3.12 may start no thread at exit; the peer then counts as silent.
                with suppress(RuntimeError):
                    threading.Thread(
                        target=self._call, args=(peer, stream), name="gossip-connect", daemon=True
                    ).start()
                    self._calling.add((peer, stream))

    def _lacks(self, peer: int, stream: int) -> bool:
        """Whether this rank is to connect this stream now."""
        if self._closed.is_set() or peer in self._confirmed or peer not in self._called:
            return False
        connected = self._peers[peer].connections
        if peer in self._excluded:
            wanted = stream == CONTROL and time.monotonic() < self._excluded[peer] + TELL_EXCLUDED
        else:
            wanted = stream == CONTROL or CONTROL in connected
        return wanted and stream not in connected

    def _call(self, peer: int, stream: int) -> None:
        """Call a peer until this stream is connected, or no longer needed."""
        pause, longest = FIRST_PAUSE, CONTROL_PAUSE if stream == CONTROL else BULK_PAUSE
        request = {"what": CONNECT, "rank": self.rank, "from": self.instance, "size": self._size}
        while True:
            self._closed.wait(pause)
            pause = min(2 * pause, longest)
            with self._lock:
                if not self._lacks(peer, stream):
                    self._calling.remove((peer, stream))
                    return
                request |= {"to": peer, "instance": self._instances.get(peer), "stream": stream}
            found = ask(self._called[peer], self._job, request, self.timeout)
            if found is not None and found[0].get(WELCOME):
                with self._lock:
                    self._instances[peer] = found[0]["from"]
                    self.add(peer, found[1], stream)
                pause = FIRST_PAUSE

    # Calls of others -------------------------------------------------------------------------

    def _answer(self, request: Mapping[str, Any]) -> dict[str, Any] | None:
        if request.get("to", self.rank) != self.rank:
            return None  # It is meant for an earlier rank at this address.
        what = request["what"]
        with self._lock:
            if what == CONNECT:
                return {WELCOME: self._admit(request), "from": self.instance}
            if what == ENDED:
                if not self.knows(request["rank"], request["from"]):
                    return None
                self.confirm_end(request["rank"])
                return {}
            if what in (NEVER_COME, MISSED):
                # The launcher cannot know whether a rank has continued without this one before it
                # ended. So its word counts only at the start, for ranks that were never met.
                counts = self._starting and request["size"] == self._size
                unmet = self._peers.keys() - self._instances.keys() - self._confirmed
                missed = unmet.intersection(request["ranks"] if counts else ())
                for peer in missed if what == NEVER_COME else ():
                    self.confirm_end(peer)
                return {"missed": bool(missed)}
        return self.answer_others(request)

    def _admit(self, request: Mapping[str, Any]) -> bool:
        """Whether the caller is a peer, and this process is the one that it means."""
        peer, stream = request["rank"], request["stream"]
        if peer not in self._peers or peer in self._confirmed:
            return False
        if request["instance"] is None and request["size"] == self._size:
            self._instances.setdefault(peer, request["from"])
        elif request["instance"] != self.instance:
            return False
        return self.knows(peer, request["from"]) and stream in range(1 + BULK_STREAMS)

    def _accept(self, request: Mapping[str, Any], connection: socket.socket) -> None:
        self.add(request["rank"], connection, request.get("stream", CONTROL))


def bulk_streams(peers: int) -> int:
    """The number of bulk streams to each of so many peers."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    total = MAX_BULK_STREAMS if files < 0 else min(MAX_BULK_STREAMS, files // 4)
    return min(BULK_STREAMS, total // max(1, peers))


def connect_all(
    rank: int,
    addresses: Sequence[Address],
    job: int,
    patience: float,
    listener: socket.socket,
    first: int = 0,
    complete: bool = True,
    timeout: float = TIMEOUT,
) -> Mesh:
    """Connect this rank with all others; every rank must call.

    Args:
        rank: this one; here ranks count from 0.
        addresses: of every rank, by rank.
        job: a number that only the ranks of this job know.
        patience: seconds after which all ranks must be connected.
        listener: listens at this rank's address; see ``listen``. It is taken over.
        first: the number of rank 0 in the result. The ranks of a node that joins later do not count
            from 0 in the job.
        complete: whether all ranks are needed. Otherwise the result also has ranks to which there
            is no connection: those that have ended, and those that do not come in time.
        timeout: seconds for which a peer may be silent later on.

    Raises:
        PeerLostError: names the ranks that are not connected, if all are needed.
    """
    mesh = Mesh(first + rank, dict(enumerate(addresses, first)), job, listener, timeout)
    missing = [peer - first for peer in mesh.wait_for_peers(patience)]
    if complete and missing:
        mesh.close()
        names = ", ".join(f"{r} ({':'.join(map(str, addresses[r]))})" for r in missing)
        raise PeerLostError(
            f"rank {rank} has waited {patience:.0f} s for a connection to ranks {names}. Are their "
            f"programs running, and can they reach {addresses[rank][0]}, port {addresses[rank][1]}?"
        )
    return mesh


def tell_ended(address: Address, ranks: Iterable[int], size: int, job: int) -> bool:
    """Tell a rank that starts which others have ended; returns whether it was there to be told.

    Args:
        address: of the rank.
        ranks: those whose processes have certainly ended.
        size: number of ranks at the start of the job.
        job: the number of the job.
    """
    return ask(address, job, {"what": NEVER_COME, "ranks": [*ranks], "size": size}) is not None


def still_misses(address: Address, rank: int, size: int, job: int) -> bool | None:
    """Whether the rank at an address still waits to meet another; None if it does not answer yet.

    Args:
        address: of the rank that is asked.
        rank: the other one.
        size: number of ranks at the start of the job.
        job: the number of the job.
    """
    found = ask(address, job, {"what": MISSED, "ranks": [rank], "size": size})
    return None if found is None else bool(found[0].get("missed"))


def listen(rank: int, address: Address) -> socket.socket:
    """Listen at a rank's port, by IPv4 and IPv6, until the job ends.

    Raises:
        ConfigError: if the port is already in use.
    """
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    try:
        return socket.create_server(
            ("", address[1]), family=family, backlog=MAX_BULK_STREAMS, dualstack_ipv6=both
        )
    except OSError as error:
        raise ConfigError(
            f"rank {rank} cannot listen on port {address[1]}: {error.strerror}. Does another job "
            "use this port? Choose other ports."
        ) from None
