"""A wire over MPI's point-to-point operations, and messages of any length."""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import ConfigError, PeerLostError
from gossip_hvd.failures.children import refuse_in_child
from gossip_hvd.transport import EAGER, FAR
from gossip_hvd.transport.backlog import unsent_bytes
from gossip_hvd.transport.mpi.pump import Pump

if TYPE_CHECKING:
    from mpi4py import MPI


class _Due(NamedTuple):
    """A receive under way; holds the request, whose identity is its key."""

    request: MPI.Request
    peer: int
    tag: int
    nbytes: int


_abandoned: list[MPI.Request] = []
"""Requests of deleted wires. Each holds its buffer, which MPI may still read or write."""


def _abandon(due: dict[int, _Due], sending: dict[int, MPI.Request]) -> None:
    _abandoned.extend([*(one.request for one in due.values()), *sending.values()])


def _release_completed() -> None:
    for _ in range(len(_abandoned)):  # The garbage collector may add more meanwhile.
        if not (request := _abandoned.pop(0)).Get_status():
            _abandoned.append(request)


class MpiWire:
    """Point-to-point messages on a communicator of our own; see ``transport.Wire``.

    Args:
        comm: the communicator.
        round_trip: equal on all ranks.
        sockets: the file descriptors of MPI's connections, as far as they are known.
        fragment: its size on a link with latency; equal on all ranks.
    """

    def __init__(
        self,
        comm: MPI.Comm,
        round_trip: float = 0.0,
        sockets: Collection[int] = (),
        fragment: int = EAGER,
    ) -> None:
        from mpi4py import MPI

        self._comm, self._mpi, self._sockets = comm, MPI, sockets
        self.rank, self.round_trip = comm.Get_rank(), round_trip
        self.fragment = fragment if round_trip >= FAR else 0
        largest: Any = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB)
        self._largest_tag = int(largest)
        self._due: dict[int, _Due] = {}
        self._sending: dict[int, MPI.Request] = {}
        self._pump = Pump(MPI)
        _release_completed()
        weakref.finalize(self, _abandon, self._due, self._sending).atexit = False

    def backlog(self) -> int:
        """See ``Wire.backlog``."""
        return unsent_bytes(self._sockets)

    def send(self, peer: int, tag: int, data: Bytes) -> MPI.Request:
        """Start to send."""
        refuse_in_child()
        request = self._comm.Isend([data, self._mpi.BYTE], peer, self._checked(tag))
        self._sending[id(request)] = request
        return request

    def receive(self, peer: int, tag: int, data: Bytes) -> MPI.Request:
        """Start to receive exactly ``data.nbytes``."""
        refuse_in_child()
        request = self._comm.Irecv([data, self._mpi.BYTE], peer, self._checked(tag))
        self._due[id(request)] = _Due(request, peer, tag, data.nbytes)
        return request

    def _checked(self, tag: int) -> int:
        if tag > self._largest_tag:
            raise ConfigError(
                f"this MPI's tags end at {self._largest_tag}, and the model needs tag {tag}: it is "
                "cut into too many messages. Use larger chunk_bytes, or fewer segments."
            )
        return tag

    def test(self, handles: list[MPI.Request]) -> list[int]:
        """Positions of the requests that have just completed."""
        statuses: list[MPI.Status] = []
        try:
            done = self._mpi.Request.Testsome(handles, statuses) or []
            if handles and not done:
                self._pump()
                done = self._mpi.Request.Testsome(handles, statuses) or []
            for position, status in zip(done, statuses, strict=False):
                self._sending.pop(id(handles[position]), None)
                due = self._due.pop(id(handles[position]), None)
                if due is not None and status.Get_count(self._mpi.BYTE) != due.nbytes:
                    raise PeerLostError(
                        f"rank {self.rank} expected {due.nbytes} bytes from rank {due.peer} (tag "
                        f"{due.tag}) and got {status.Get_count(self._mpi.BYTE)}: both ends differ "
                        "in what they exchange. Give every rank the same program and settings."
                    )
            return done
        except self._mpi.Exception as error:
            raise PeerLostError(
                f"rank {self.rank}: MPI reports a failed transfer: {error.Get_error_string()}. "
                "A peer has ended or its link is gone, or both ends differ in what they exchange."
            ) from error


class Post:
    """Messages of any length between ranks, on a communicator of its own; never blocks."""

    def __init__(self, mpi: Any, comm: MPI.Intracomm) -> None:
        self._mpi, self._comm = mpi, comm
        self._sending: list[tuple[MPI.Request, bytes]] = []

    def send(self, peer: int, message: bytes) -> None:
        """Start to send; the message is kept until it has been sent."""
        refuse_in_child()
        self._sending = [pair for pair in self._sending if not pair[0].Test()]
        request = self._comm.Isend([message, self._mpi.BYTE], peer)
        if not request.Test():  # A small message is usually sent at once.
            self._sending.append((request, message))

    def arrived(self) -> bool:
        """Whether there is a message to receive; receives nothing."""
        refuse_in_child()
        return bool(self._comm.Iprobe(self._mpi.ANY_SOURCE, self._mpi.ANY_TAG))

    def receive(self) -> tuple[int, bytes] | None:
        """The sender and the bytes of one message that has arrived; None if there is none."""
        refuse_in_child()
        status = self._mpi.Status()
        found = self._comm.Improbe(self._mpi.ANY_SOURCE, self._mpi.ANY_TAG, status)
        if found is None:
            return None
        message = bytearray(status.Get_count(self._mpi.BYTE))
        found.Recv([message, self._mpi.BYTE])
        return status.Get_source(), bytes(message)

    def free(self) -> None:
        """Free the communicator once all messages have been sent; collective."""
        self._mpi.Request.Waitall([request for request, _ in self._sending])
        self._comm.Free()
