"""Connects the ranks of all nodes with each other when they start."""

from __future__ import annotations

import socket
import struct
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from multiprocessing.connection import wait

from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.transport.sockets import Links

HELLO = struct.Struct("<8sqqq")
"""The first message in both directions: a mark, the sender's rank, the number of ranks, the job.

A rank accepts a connection only if the number of ranks and the job are its own.
"""

MARK, ENDED, MISSED = b"gossip1\n", b"ended-1\n", b"missed1\n"
"""Marks of a rank, and of the launcher: "this rank has ended", "is this rank still missed?"."""

Address = tuple[str, int]
"""Host and port."""

TIMEOUT = 5.0
"""Seconds that one operation of a socket may take while ranks find each other."""

PAUSE = 0.1
"""Seconds between two attempts to reach a rank that does not listen yet."""


def connect_all(
    rank: int,
    addresses: Sequence[Address],
    job: int,
    patience: float,
    listener: socket.socket,
    first: int = 0,
    complete: bool = True,
) -> Links:
    """Connect this rank with all others; every rank must call.

    A rank connects to each lower rank, and accepts a connection from each higher rank.

    Args:
        rank: this one; here ranks count from 0.
        addresses: of every rank, by rank.
        job: a number that only the ranks of this job know.
        patience: seconds after which all ranks must be connected.
        listener: listens at this rank's address; see ``listen``.
        first: the number of rank 0 in the result. The ranks of a node that joins later do not count
            from 0 in the job.
        complete: whether all ranks are needed. Otherwise the result also has ranks to which there
            is no connection: those that have ended, and those that do not come in time.

    Raises:
        PeerLostError: names the ranks that are not connected, if all are needed.
    """
    deadline = time.monotonic() + patience
    start = _Start(rank, addresses, job, listener)
    while start.missing and time.monotonic() < deadline:
        start.call_lower_ranks()
        start.hear()
    start.close()
    if complete and start.missing:
        names = ", ".join(f"{r} ({':'.join(map(str, addresses[r]))})" for r in start.missing)
        raise PeerLostError(
            f"rank {rank} has waited {patience:.0f} s for a connection to ranks {names}. Are their "
            f"programs running, and can they reach {addresses[rank][0]}, port {addresses[rank][1]}?"
        )
    links = Links(first + rank, {first + r: one for r, one in start.connections.items()})
    for other in [*start.missing, *start.ended]:
        links.add_absent(first + other, other in start.ended)
    return links


class _Start:
    """The connections of one rank while the ranks find each other.

    Args:
        rank: this one.
        addresses: of every rank, by rank.
        job: a number that only the ranks of this job know.
        listener: listens at this rank's address.

    Attributes:
        connections: to the ranks that have answered.
        ended: the ranks that have ended before, as the launcher says.
    """

    def __init__(
        self, rank: int, addresses: Sequence[Address], job: int, listener: socket.socket
    ) -> None:
        self._rank, self._addresses, self._job, self._listener = rank, addresses, job, listener
        self._hello = HELLO.pack(MARK, rank, len(addresses), job)
        self._called: dict[int, socket.socket] = {}  # ranks that have not answered yet
        self.connections: dict[int, socket.socket] = {}
        self.ended: set[int] = set()

    @property
    def missing(self) -> list[int]:
        """The ranks that are not connected, and have not ended as far as is known."""
        found = self.connections.keys() | self.ended | {self._rank}
        return [rank for rank in range(len(self._addresses)) if rank not in found]

    def call_lower_ranks(self) -> None:
        """Call the lower ranks that have not answered yet, and now may listen."""
        for rank in self.missing:
            if rank < self._rank and rank not in self._called:
                connection = _call(self._addresses[rank], self._hello)
                if connection is not None:
                    self._called[rank] = connection

    def hear(self) -> None:
        """Wait a little for answers of lower ranks, and for calls of higher ranks."""
        ready = wait([self._listener, *self._called.values()], PAUSE)
        for rank, connection in list(self._called.items()):
            if connection in ready:
                del self._called[rank]
                if self._receive_hello(connection) == (MARK, rank):
                    self.connections[rank] = connection
                else:
                    connection.close()
        if self._listener in ready:
            self._answer(self._listener.accept()[0])

    def close(self) -> None:
        """Give up the calls that were not answered."""
        for connection in self._called.values():
            connection.close()

    def _answer(self, connection: socket.socket) -> None:
        mark, caller = self._receive_hello(connection)
        if mark == MARK and caller > self._rank and caller in self.missing:
            connection.sendall(self._hello)
            self.connections[caller] = connection
            return
        if mark == MISSED and caller in self.missing:
            with suppress(OSError):
                connection.sendall(MISSED)
        connection.close()  # The caller is the launcher, another program or another job.
        if mark == ENDED and caller in self.missing:
            self.ended.add(caller)

    def _receive_hello(self, connection: socket.socket) -> tuple[bytes, int]:
        """The mark and the rank of a caller; without a mark if it does not belong to this job."""
        connection.settimeout(TIMEOUT)
        try:
            mark, rank, size, job = HELLO.unpack(receive_bytes(connection, HELLO.size))
        except OSError:
            return b"", -1
        return (mark if (size, job) == (len(self._addresses), self._job) else b""), rank


def tell_ended(address: Address, ranks: Iterable[int], size: int, job: int) -> bool:
    """Tell a rank that starts which others have ended; returns whether it was there to be told.

    Args:
        address: of the rank.
        ranks: those whose processes have certainly ended.
        size: number of ranks at the start of the job.
        job: the number of the job.
    """
    for rank in ranks:
        connection = _call(address, HELLO.pack(ENDED, rank, size, job))
        if connection is None:
            return False
        connection.close()
    return True


def still_misses(address: Address, rank: int, size: int, job: int) -> bool | None:
    """Whether the rank at an address still waits to meet another; None if it does not answer yet.

    Args:
        address: of the rank that is asked.
        rank: the other one.
        size: number of ranks at the start of the job.
        job: the number of the job.
    """
    connection = _call(address, HELLO.pack(MISSED, rank, size, job))
    if connection is None:
        return None
    with connection:
        try:
            return receive_bytes(connection, len(MISSED)) == MISSED
        except OSError as error:
            return None if isinstance(error, TimeoutError) else False


def listen(rank: int, address: Address) -> socket.socket:
    """Listen at a rank's port, by IPv4 and IPv6, until the job ends.

    Raises:
        ConfigError: if the port is already in use.
    """
    both = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else socket.AF_INET
    try:
        return socket.create_server(
            ("", address[1]), family=family, backlog=128, dualstack_ipv6=both
        )
    except OSError as error:
        raise ConfigError(
            f"rank {rank} cannot listen on port {address[1]}: {error.strerror}. Does another job "
            "use this port? Choose other ports."
        ) from None


def _call(address: Address, hello: bytes) -> socket.socket | None:
    """Connect to a rank; None if it does not listen yet."""
    try:
        connection = socket.create_connection(address, timeout=TIMEOUT)
        connection.sendall(hello)
    except OSError:
        return None
    return connection


def receive_bytes(connection: socket.socket, size: int) -> bytes:
    """Receive exactly this number of bytes.

    Raises:
        OSError: if the connection ends earlier, or a wait takes longer than its time limit.
    """
    data = b""
    while len(data) < size:
        if not (more := connection.recv(size - len(data))):
            raise ConnectionResetError
        data += more
    return data
