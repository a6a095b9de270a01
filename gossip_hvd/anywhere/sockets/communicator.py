"""The communicators that this library needs of MPI, over sockets, for jobs without it.

They have the names of mpi4py, so ``transport.world`` and ``collectives`` run on both. A
communicator is a channel of ``Links``, and every collective is one or two all-to-all exchanges.
"""

# ruff: noqa: N802, D102 - the names and the meaning are MPI's
from __future__ import annotations

import hashlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

import numpy as np

from gossip_hvd.anywhere.sockets.links import Links, SocketMessage, SocketPost
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import PeerLostError
from gossip_hvd.failures.children import refuse_in_child
from gossip_hvd.failures.exits import end_with
from gossip_hvd.failures.threads import start_thread
from gossip_hvd.failures.watch import Watch
from gossip_hvd.transport import EAGER, FAR, PAUSE
from gossip_hvd.transport.world import SHUTDOWN, Part, World

COLLECTIVE = -1
"""The tag of collectives, which follow each other in one order on all ranks."""

POLL, IDLE_POLL = 4e-3, 0.05
"""Seconds between two polls by the network's own thread: while frames wait for a socket or a long
message is arriving, and otherwise. Whoever waits for a message polls by itself."""

Messages = list[SocketMessage]


class Request:
    """An operation whose next messages are started when the earlier ones are complete."""

    def __init__(self, links: Links, steps: Iterable[Messages]) -> None:
        self._links, self._steps = links, iter(steps)
        self._awaited = next(self._steps, None)

    def Test(self) -> bool:
        self._links.poll()
        while self._awaited is not None and all(one.done for one in self._awaited):
            self._awaited = next(self._steps, None)
        if any(one.wrong_size is not None for one in self._awaited or ()):
            raise PeerLostError(f"rank {self._links.rank}: ranks differ in what they exchange.")
        return self._awaited is None

    def Wait(self) -> None:
        since = time.monotonic()
        while not self.Test():
            time.sleep(0 if time.monotonic() - since < PAUSE else PAUSE)

    @staticmethod
    def Waitall(requests: Sequence[Request]) -> None:
        for request in requests:
            request.Wait()

    @staticmethod
    def Testall(requests: Sequence[Request]) -> bool:
        return all(request.Test() for request in requests)

    @staticmethod
    def Testany(requests: Sequence[Request]) -> tuple[int, bool]:
        return next(((i, True) for i, one in enumerate(requests) if one.Test()), (-1, False))


def _blocking(start: Callable[..., Request]) -> Callable[..., None]:
    return lambda *arguments: start(*arguments).Wait()


class Communicator:
    """Some ranks of a network, and their channel."""

    def __init__(self, network: Network, ranks: Sequence[int], channel: int) -> None:
        self._network, self._links, self.channel = network, network.links, channel
        self._ranks, self._me = tuple(ranks), ranks.index(network.links.rank)
        self._children: Counter[tuple[int, ...]] = Counter()

    def Get_rank(self) -> int:
        return self._me

    def Get_size(self) -> int:
        return len(self._ranks)

    def Get_group(self) -> Any:
        return SimpleNamespace(Incl=lambda positions: [self._ranks[i] for i in positions])

    def Create_group(self, ranks: Sequence[int]) -> Communicator:
        self._children[key := tuple(ranks)] += 1
        name = hashlib.sha256(f"{self.channel} {key} {self._children[key]}".encode())
        return Communicator(self._network, key, int(name.hexdigest()[:15], 16))

    def Dup(self) -> Communicator:
        return self.Create_group(self._ranks)

    def Split(self, color: int, key: int) -> Communicator | None:
        every = np.empty((len(self._ranks), 3), np.int64)
        self.Iallgather(np.array([color, key, self._links.rank], np.int64), every).Wait()
        ranks = [rank for theirs, _, rank in sorted(every.tolist()) if theirs == color]
        return None if color == Network.UNDEFINED else self.Create_group(ranks)

    def Split_type(self, _: object, key: int) -> Communicator | None:
        return self.Split(self._network.host, key)

    def Free(self) -> None:
        """A channel holds nothing."""

    def Abort(self, code: int) -> None:
        os._exit(code)  # The other ranks hear of it; see ``Network``.

    def Isend(self, data: Any, peer: int, tag: int = 0) -> Request:
        sent = self._links.send(self.channel, self._ranks[peer], tag, _bytes(data))
        return Request(self._links, [[sent]])

    def Irecv(self, data: Any, peer: int, tag: int = 0) -> Request:
        posted = self._links.receive(self.channel, self._ranks[peer], tag, _bytes(data))
        return Request(self._links, [[posted]])

    def _exchange(
        self, leaving: Sequence[Bytes | None], coming: Sequence[Bytes | None]
    ) -> Messages:
        """Start one message to each rank and one from each, except where there is None."""
        messages = []
        for i, (peer, out, into) in enumerate(zip(self._ranks, leaving, coming, strict=True)):
            if i != self._me and into is not None:
                messages.append(self._links.receive(self.channel, peer, COLLECTIVE, into))
            if i != self._me and out is not None:
                messages.append(self._links.send(self.channel, peer, COLLECTIVE, out))
            if i == self._me and out is not None and into is not None:
                into[...] = out
        return messages

    def _parts(self, buffer: Any) -> list[Bytes]:
        """The bytes of each rank: equal parts, or by the counts and offsets that come with them."""
        data, size = _bytes(buffer), len(self._ranks)
        if not isinstance(buffer, list) or len(buffer) == 2:
            return [*data.reshape(size, data.size // size)]
        counts, starts = buffer[1] if len(buffer) == 3 else buffer[1:3]
        return [data[start : start + count] for count, start in zip(counts, starts, strict=True)]

    def Ialltoall(self, leaving: Any, coming: Any) -> Request:
        return Request(self._links, [self._exchange(self._parts(leaving), self._parts(coming))])

    def Iallgather(self, mine: Any, every: Any) -> Request:
        parts = self._parts(every)
        own = parts[self._me] if mine is Network.IN_PLACE else _bytes(mine)
        return Request(self._links, [self._exchange([own] * len(parts), parts)])

    def Ibarrier(self) -> Request:
        return self.Iallgather(Network.IN_PLACE, np.empty(0, np.uint8))

    def _scatter(self, parts: Sequence[Bytes], mine: Bytes | None, root: int) -> Request:
        coming = [mine if i == root else None for i in range(len(self._ranks))]
        leaving = parts if root == self._me else [None] * len(coming)
        return Request(self._links, [self._exchange(leaving, coming)])

    def Ibcast(self, data: Any, root: int) -> Request:
        return self._scatter([_bytes(data)] * len(self._ranks), _bytes(data), root)

    def Iscatterv(self, every: Any, mine: Any, root: int) -> Request:
        own = None if mine is Network.IN_PLACE else _bytes(mine)
        return self._scatter(self._parts(every) if root == self._me else [], own, root)

    def _reducing(self, parts: Sequence[Any], result: Any, op: np.ufunc) -> Iterator[Messages]:
        """Send part i to rank i, and reduce what arrives in the order of ranks."""
        every = np.empty((len(parts), result.size), result.dtype)
        yield self._exchange([*map(_bytes, parts)], self._parts(every))
        with np.errstate(all="ignore"):
            op.reduce(every, axis=0, dtype=result.dtype, out=result)

    def Ireduce_scatter(self, source: Any, result: Any, counts: list[int], op: np.ufunc) -> Request:
        parts = np.split(source, [*accumulate(counts)][:-1])
        return Request(self._links, self._reducing(parts, result, op))

    def Iallreduce(self, _: object, values: Any, op: np.ufunc) -> Request:
        def steps(size: int) -> Iterator[Messages]:
            if values.nbytes <= EAGER:
                yield from self._reducing([values] * size, values, op)
                return
            parts = np.array_split(values, size)
            yield from self._reducing(parts, parts[self._me], op)
            yield self._exchange([_bytes(parts[self._me])] * size, [*map(_bytes, parts)])

        return Request(self._links, steps(len(self._ranks)))

    Issend, Iallgatherv, Ialltoallv = Isend, Iallgather, Ialltoall
    Allgather = Allgatherv = _blocking(Iallgather)
    Alltoallv, Allreduce = _blocking(Ialltoall), _blocking(Iallreduce)
    Scatterv, Reduce_scatter = _blocking(Iscatterv), _blocking(Ireduce_scatter)
    Barrier, Bcast = _blocking(Ibarrier), _blocking(Ibcast)


class _Post(SocketPost):
    """Also says whether a message has arrived."""

    _next: tuple[int, bytes] | None = None

    def arrived(self) -> bool:
        self._next = self._next or super().receive()
        return self._next is not None

    def receive(self) -> tuple[int, bytes] | None:
        found, self._next = self._next or super().receive(), None
        return found


class SocketWorld(World):
    """A world whose wires and posts are channels of the sockets."""

    def wire(self, number: int | None = None) -> Any:
        refuse_in_child()
        self._mpi.links.far = self.round_trip >= FAR  # Equal on all ranks.
        self._mpi.links.zero_copy = True  # This job ends if it loses a rank.
        return self._mpi.links.wire(self._channel())

    def monitor_packet_loss(self, watch: Watch) -> None:
        """The sockets watch their own links."""

    def post(self) -> Any:
        return _Post(self._mpi.links, self._channel())

    def _channel(self) -> int:
        comm: Any = self.comm.Dup()
        return int(comm.channel)

    def free(self) -> None:
        self._mpi.close()


class Network:
    """Takes the place of MPI's module; a thread ends this rank if another one has ended too early.

    Args:
        links: to all other ranks.
        host: a number that the ranks of one machine share.
    """

    BYTE, COMM_NULL, COMM_TYPE_SHARED, IN_PLACE, UNDEFINED = None, None, None, object(), -1
    SUM, MIN, MAX, PROD = np.add, np.minimum, np.maximum, np.multiply
    Request, World = Request, SocketWorld

    def __init__(self, links: Links, host: int) -> None:
        self.links, self.host, self._closed = links, host, threading.Event()
        self.COMM_WORLD = Communicator(self, range(len(links.peers) + 1), 1)
        self._goodbyes = _Post(links, 2)
        self._thread = start_thread("sockets", self._run)

    @classmethod
    def alone(cls) -> Network:
        """Return the network of a single rank, which opens no socket."""
        return cls(Links(0, {}), 0)

    def Get_library_version(self) -> str:
        return "none"

    def Is_finalized(self) -> bool:
        return self._closed.is_set()

    def _run(self) -> None:
        left = set()
        while self.links.peers and not self._closed.wait(POLL):
            while message := self._goodbyes.receive():
                left.add(message[0])
            if lost := sorted(self.links.ended(2) - left):
                text = f"ranks {lost} have ended before the job; their output may say why."
                end_with(PeerLostError(f"rank {self.links.rank}: {text}"))
                return
            self.links.wait_until_busy(IDLE_POLL)

    def close(self) -> None:
        """Tell the other ranks that this one ends as it should, and close the sockets."""
        for peer in self.links.peers:
            self._goodbyes.send(peer, b"")
        comm: Any = self.COMM_WORLD.Dup()
        # Nobody closes before everybody's messages have arrived.
        Part(self, comm, range(comm.Get_size()), self.links.rank).barrier(SHUTDOWN)
        self.links.flush(comm.channel)
        self._closed.set()
        self._thread.join()
        self.links.close()


def _bytes(buffer: Any) -> Bytes:
    """The memory of an array, or of a list that begins with one."""
    array = buffer[0] if isinstance(buffer, list) else buffer
    data: Bytes = array.reshape(-1).view(np.uint8)
    return data
