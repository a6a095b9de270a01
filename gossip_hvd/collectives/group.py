"""Collectives over the ranks of a process set, on two levels: inside hosts, then across them.

An all-reduce of M bytes has three steps: the ranks of each host reduce-scatter, so that each has
one share; the ranks with the same share all-reduce it across hosts; the ranks of each host
all-gather. With n hosts, a host sends 2M(n−1)/n bytes to others, on as many connections as the
smallest host has ranks; a flat ring over all p ranks would send 2M(p−1)/p.

Large arrays go around a ring of hosts in n chunks. Each chunk is reduced inside the host just
before it leaves, so that links seldom wait for memory. Small arrays are reduced in one step over
all ranks. MPI does the additions if it knows the dtype; otherwise ``arithmetic`` does.

A large broadcast flows through a chain of hosts in small messages, which need no handshake: it
takes the time of its bytes and one trip along the chain, however many arrays it has.

Calls block, release the interpreter lock, and must come from one thread. Hosts are physical:
virtual nodes of one machine are one host. In a job with several sites, each site takes the place of
a host, so that these are the bytes on its uplink.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate, chain, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip_hvd.buffer.memory import Bytes, aligned_bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.arithmetic import combine
from gossip_hvd.transport import EAGER

if TYPE_CHECKING:
    from mpi4py import MPI

SMALL = 1 << 16
"""Bytes of all ranks together up to which one step over all ranks is faster than three."""

LARGE = 1 << 18
"""Bytes of a chunk from which the ring of hosts is used, with one chunk for each host."""

LARGEST = 1 << 30
"""Bytes that one call of MPI takes at once: it counts in 31 bits."""

BATCH = 1 << 26
"""Bytes that are reduced or broadcast between hosts at once; the end of each counts as progress."""

POLLING_SECONDS = 0.1
"""A request is polled for so long, before its thread blocks.

When two threads of a process block in Open MPI, as Horovod's does in every cycle, one may spin
without yielding its core. If they share that core, each wait then takes several milliseconds.
"""

POLLED = 1 << 20
"""Bytes up to which any collective is polled; MPI's blocking ones have further algorithms."""

CONFIRMED = 16
"""One of so many messages of a chain is complete only when it has arrived, which shows progress."""


class Group:
    """The ranks of one process set.

    Args:
        mpi: the MPI module.
        comm: a communicator of these ranks, which nobody else uses.
        hosts: the host of each of them, by their order.

    Attributes:
        rank: this rank's position among them.
        size: how many they are.
        moved: a number that grows while a long operation makes progress.
    """

    def __init__(self, mpi: Any, comm: MPI.Intracomm, hosts: Sequence[str]) -> None:
        self._mpi, self._comm, self._hosts = mpi, comm, tuple(hosts)
        self.rank, self.size = comm.Get_rank(), comm.Get_size()
        self.moved = 0
        names = list(dict.fromkeys(hosts))
        self._host_count = len(names)
        self._host_of = [names.index(name) for name in hosts]
        self._local_rank_of = [self._host_of[:i].count(h) for i, h in enumerate(self._host_of)]
        # As many as the smallest host has ranks.
        self._share_count = min(map(self._host_of.count, range(len(names))))
        host, place = self._host_of[self.rank], self._local_rank_of[self.rank]
        self._inside = comm.Split(host, self.rank)
        # The ranks that have the same share, one on each host; a rank without a share has none.
        self._across = comm.Split(place if place < self._share_count else mpi.UNDEFINED, host)

    def part(self, ranks: Sequence[int]) -> Group:
        """Some of these ranks as a group of their own; collective over those.

        Args:
            ranks: their positions here.
        """
        chosen = self._comm.Get_group().Incl(list(ranks))
        return Group(self._mpi, self._comm.Create_group(chosen), [self._hosts[r] for r in ranks])

    def free(self) -> None:
        """Free the communicators; collective."""
        if self._across != self._mpi.COMM_NULL:
            self._across.Free()
        self._inside.Free()
        self._comm.Free()

    def barrier(self) -> None:
        """Barrier: return when all ranks have called it."""
        self._comm.Barrier()

    def allreduce(self, values: Array, op: str, source: Array | None = None) -> None:
        """Overwrite a 1-D array with a reduction, the same bits on every rank.

        Args:
            values: of one length and dtype on all ranks.
            op: see ``arithmetic.combine``.
            source: what to reduce: by default ``values``, otherwise not partly the same memory.
        """
        small = values.nbytes * self.size <= SMALL
        two_levels = not (small or self._host_count == 1) and self._inside.Get_size() > 1
        if source is None or np.may_share_memory(source, values):
            source = values
        if source is not values and not (two_levels and self._mpi_reduces(values, op)):
            np.copyto(values, source)
            source = values
        if self.size == 1 or not values.size:
            return
        step = LARGEST // values.itemsize
        if not self._mpi_reduces(values, op):
            # In one call a rank receives its share from every rank of its host.
            step = max(1, step * self._share_count // (max(self._local_rank_of) + 1))
        if self._host_count > 1:
            step = min(step, BATCH // values.itemsize)
        for start in range(0, values.size, step):
            self.moved += 1
            part = values[start : start + step]
            if self._mpi_reduces(values, op) and (small or self._host_count == 1):
                self._allreduce_by_mpi(self._comm, part, op)
            elif small:
                every = np.empty((self.size, part.size), part.dtype)
                _call(self._comm, "Allgather", every.nbytes, self._raw(part), self._raw(every))
                combine(op, list(every), part)
            else:
                taken = part if source is values else source[start : start + step]
                self._allreduce(part, op, taken)

    def _allreduce_by_mpi(self, comm: Any, values: Array, op: str) -> None:
        _call(comm, "Allreduce", values.nbytes, self._mpi.IN_PLACE, values, self._operation(op))

    def _allreduce(self, values: Array, op: str, source: Array) -> None:
        large = values.nbytes >= LARGE * self._host_count and self._mpi_reduces(values, op)
        if large and self.size > self._host_count:
            self._ring(values, op, source)
            return
        members, shares = self._inside.Get_size(), self._shares(values.size)
        if members > 1:
            self._reduce_scatter(self._inside, values, shares, op, source)
        if self._across != self._mpi.COMM_NULL and self._across.Get_size() > 1:
            mine = self._inside.Get_rank()
            share = values[shares[mine] : shares[mine + 1]]
            if self._mpi_reduces(share, op):
                self._allreduce_by_mpi(self._across, share, op)
            else:
                parts = _cuts(share.size, self._across.Get_size())
                self._reduce_scatter(self._across, share, parts, op, share)
                self._gather(self._across, share, parts)
        if members > 1:
            self._gather(self._inside, values, shares)

    def _ring(self, values: Array, op: str, source: Array) -> None:
        """Reduce n chunks around a ring of n hosts, then send the results around it.

        In step s, host h sends chunk h − s to host h + 1, and adds what host h − 1 sends to its own
        chunk h − s − 1. After n − 1 steps it has the result of chunk h + 1.
        """
        hosts, me, place = self._host_count, self._host_of[self.rank], self._inside.Get_rank()
        cuts = _cuts(values.size, hosts)
        chunks = [values[a:b] for a, b in pairwise(cuts)]
        sources = chunks if source is values else [source[a:b] for a, b in pairwise(cuts)]
        shares = [self._shares(chunk.size) for chunk in chunks]
        mine = [c[s[place] : s[place + 1]] for c, s in zip(chunks, shares, strict=True)]
        room = np.empty(max(map(len, mine)), values.dtype)
        alone = self._inside.Get_size() == 1  # With one rank the source has been copied.

        def reduce(c: int) -> None:
            if not alone:
                self._reduce_scatter(self._inside, chunks[c], shares[c], op, sources[c])

        def gather(c: int) -> None:
            if not alone:
                self._gather(self._inside, chunks[c], shares[c])

        reduce(me)
        for step in range(hosts - 1):
            leaving, coming = (me - step) % hosts, (me - step - 1) % hosts
            received = room[: mine[coming].size]
            with self._exchanging(mine[leaving], received):
                reduce(coming)
            combine(op, [mine[coming], received], mine[coming])
        for step in range(hosts - 1):
            leaving, coming = (me + 1 - step) % hosts, (me - step) % hosts
            with self._exchanging(mine[leaving], mine[coming]):
                gather(leaving)
        gather((me + 2) % hosts)

    @contextmanager
    def _exchanging(self, leaving: Array, coming: Array) -> Iterator[None]:
        """Within it, one array goes to the next host of the ring, and one comes from the last."""
        if self._across == self._mpi.COMM_NULL:
            yield
            return
        hosts, me = self._across.Get_size(), self._across.Get_rank()
        requests = [
            self._across.Irecv(self._raw(coming), (me - 1) % hosts),
            self._across.Isend(self._raw(leaving), (me + 1) % hosts),
        ]
        yield
        self._complete(requests)

    def _shares(self, length: int) -> list[int]:
        """Where the share of each rank of this host starts, and the end."""
        others = self._inside.Get_size() - self._share_count
        return _cuts(length, self._share_count) + [length] * others

    def _mpi_reduces(self, values: Array, op: str) -> bool:
        """Whether MPI can reduce these.

        It knows neither 16-bit floats nor sums of bools, and its min and max may drop a NaN.
        """
        if values.dtype.kind == "f":
            return values.itemsize > 2 and op not in ("min", "max")
        return values.dtype.kind in "iu"

    def _operation(self, op: str) -> Any:
        return getattr(self._mpi, {"min": "MIN", "max": "MAX", "product": "PROD"}.get(op, "SUM"))

    def _reduce_scatter(
        self, comm: Any, values: Array, cuts: Sequence[int], op: str, source: Array
    ) -> None:
        """Reduce this rank's part of ``source`` into the same part of ``values``."""
        me, size = comm.Get_rank(), comm.Get_size()
        mine = values[cuts[me] : cuts[me + 1]]
        if self._mpi_reduces(values, op):
            counts = [b - a for a, b in pairwise(cuts)]
            result = np.empty_like(mine) if source is values else mine
            operation = self._operation(op)
            _call(comm, "Reduce_scatter", values.nbytes, source, result, counts, operation)
            if result is not mine:
                mine[...] = result
            return
        every = np.empty((size, mine.size), values.dtype)
        width = values.dtype.itemsize
        sends = [(b - a) * width for a, b in pairwise(cuts)]
        sends[me] = 0
        receives = [mine.nbytes] * size
        receives[me] = 0
        _call(
            comm,
            "Alltoallv",
            values.nbytes,
            [values.view(np.uint8), sends, [a * width for a in cuts[:-1]], self._mpi.BYTE],
            [_bytes(every), receives, [i * mine.nbytes for i in range(size)], self._mpi.BYTE],
        )
        every[me] = mine
        combine(op, list(every), mine)

    def _gather(self, comm: Any, values: Array, cuts: Sequence[int]) -> None:
        """All-gather: every rank gets the parts that the others have reduced."""
        width = values.dtype.itemsize
        counts = [(b - a) * width for a, b in pairwise(cuts)]
        starts = [a * width for a in cuts[:-1]]
        everything = [values.view(np.uint8), counts, starts, self._mpi.BYTE]
        _wait(comm.Iallgatherv(self._mpi.IN_PLACE, everything))

    def allgather(self, rows: Bytes, width: int, counts: Sequence[int]) -> Bytes:
        """Every rank's rows, by rank.

        One ring over all ranks, so that each row enters each host once; between hosts in batches.
        If MPI cannot count the result's bytes, each rank broadcasts its rows.

        Args:
            rows: this rank's, as bytes.
            width: bytes of a row.
            counts: rows of every rank.
        """
        cuts = _ends(count * width for count in counts)
        out = aligned_bytes(cuts[-1])
        if out.size <= (LARGEST if self._host_count == 1 else min(LARGEST, BATCH)):
            every = [out, _table(cuts), self._mpi.BYTE]
            _call(self._comm, "Allgatherv", out.size, [rows, self._mpi.BYTE], every)
            return out
        if out.size <= LARGEST:
            most, ends = max(1, BATCH // self.size), np.array(cuts[1:])
            for done in range(0, max(counts) * width, most):
                starts = np.minimum(np.add(cuts[:-1], done), ends)
                table = np.minimum(ends - starts, most).tolist(), starts.tolist()
                mine = rows[done : done + most]
                self._comm.Allgatherv([mine, self._mpi.BYTE], [out, table, self._mpi.BYTE])
                self.moved += 1
            return out
        out[cuts[self.rank] : cuts[self.rank + 1]] = rows
        for rank, (start, stop) in enumerate(pairwise(cuts)):
            self.broadcast([out[start:stop]], rank)
        return out

    def alltoall(self, rows: Bytes, width: int, splits: Sequence[Sequence[int]]) -> Bytes:
        """The rows that all ranks have for this rank, by sender.

        Args:
            rows: this rank's, as bytes.
            width: bytes of a row.
            splits: by sender, its rows for each rank.
        """
        sends = _ends(count * width for count in splits[self.rank])
        receives = _ends(row[self.rank] * width for row in splits)
        out = aligned_bytes(receives[-1])
        most = max(map(sum, (*splits, *zip(*splits, strict=True))))  # the same on all ranks
        if most * width <= (LARGEST if self._host_count == 1 else min(LARGEST, BATCH)):
            tables = [rows, _table(sends), self._mpi.BYTE], [out, _table(receives), self._mpi.BYTE]
            _call(self._comm, "Alltoallv", most * width, *tables)
            return out
        self._exchange(
            [rows[a:b] for a, b in pairwise(sends)], [out[a:b] for a, b in pairwise(receives)]
        )
        return out

    def _exchange(self, leaving: Sequence[Bytes], coming: Sequence[Bytes]) -> None:
        """One array to each rank and one from each, by rank, each of any size."""
        requests, comm, most = [], self._comm, min(LARGEST, BATCH)
        for distance in range(1, self.size):
            source, target = (self.rank - distance) % self.size, (self.rank + distance) % self.size
            requests += [comm.Irecv(self._raw(p), source) for p in _pieces(coming[source], most)]
            requests += [comm.Isend(self._raw(p), target) for p in _pieces(leaving[target], most)]
        coming[self.rank][...] = leaving[self.rank]
        self._complete(requests)

    def _complete(self, requests: Iterable[MPI.Request]) -> None:
        for request in requests:
            _wait(request)
            self.moved += 1

    def broadcast(self, arrays: Sequence[Bytes], root: int) -> None:
        """Overwrite these arrays with those of the rank at position ``root``, which only reads."""
        arrays = [array for array in arrays if array.size and self.size > 1]
        small = [array for array in arrays if array.size < LARGE]
        if len(small) < 2:
            self._broadcast_each(arrays, root)
            return
        # Inside a host every array takes collectives of its own.
        cuts = _ends(array.size for array in small)
        joined = np.concatenate(small) if self.rank == root else np.empty(cuts[-1], np.uint8)
        self._broadcast_each([joined, *(array for array in arrays if array.size >= LARGE)], root)
        if self.rank != root:
            for array, start in zip(small, cuts, strict=False):
                array[...] = joined[start : start + array.size]

    def _broadcast_each(self, arrays: Sequence[Bytes], root: int) -> None:
        if self._host_count == 1 or (len(arrays) == 1 and arrays[0].size <= EAGER):
            for part in (part for array in arrays for part in _pieces(array, LARGEST)):
                _call(self._comm, "Bcast", part.size, self._raw(part), root)
            return
        batch: list[Bytes] = []
        free = most = min(LARGEST, BATCH)
        for part in (part for array in arrays for part in _pieces(array, most)):
            if part.size > free:
                self._broadcast(batch, root)
                batch, free = [], most
            batch.append(part)
            free -= part.size
        self._broadcast(batch, root)

    def _broadcast(self, arrays: Sequence[Bytes], root: int) -> None:
        """Broadcast in the root's host, pass the shares from host to host, all-gather in each.

        A host gathers one array while the next ones travel.
        """
        place, first = self._local_rank_of[root], self._host_of[root]
        me, host, hosts = self._inside.Get_rank(), self._host_of[self.rank], self._host_count
        before, after = (host - 1) % hosts, (host + 1) % hosts
        tables = [self._shares(data.size) for data in arrays]
        shares = [data[cuts[me] : cuts[me + 1]] for data, cuts in zip(arrays, tables, strict=True)]
        parts = [[*_pieces(share, EAGER)] for share in shares]
        receives = deque(
            self._across.Irecv(self._raw(part), before)
            for part in (() if host == first else chain(*parts))
        )
        sends: list[MPI.Request] = []
        for data, cuts, some in zip(arrays, tables, parts, strict=True):
            if host == first:
                _wait(self._inside.Ibcast(self._raw(data), place))
            for part in some:
                if receives:
                    self._complete([receives.popleft()])
                if after != first:
                    is_confirmed = (len(sends) + 1) % CONFIRMED == 0
                    send = self._across.Issend if is_confirmed else self._across.Isend
                    sends.append(send(self._raw(part), after))
            if host != first:
                self._gather(self._inside, data, cuts)
        self._complete(sends)
        self.moved += 1

    def reduce_scatter(self, rows: Array, cuts: Sequence[int], op: str) -> Array:
        """This rank's part of the reduction of a 1-D array over all ranks.

        Args:
            rows: of one length on all ranks; not changed.
            cuts: where each rank's part starts, and the end.
            op: see ``arithmetic.combine``.
        """
        width = rows.dtype.itemsize
        out = np.empty(cuts[self.rank + 1] - cuts[self.rank], rows.dtype)
        if max(cuts[-1], self.size * max(b - a for a, b in pairwise(cuts))) * width <= LARGEST:
            every = np.empty((self.size, out.size), rows.dtype)
            starts = [i * out.nbytes for i in range(self.size + 1)]
            _call(
                self._comm,
                "Alltoallv",
                rows.nbytes,
                [_bytes(rows), _table([a * width for a in cuts]), self._mpi.BYTE],
                [_bytes(every), _table(starts), self._mpi.BYTE],
            )
            combine(op, list(every), out)
            return out
        # The elements of all ranks must fit into the memory of one call.
        step = max(1, LARGEST // (self.size * width))
        for start in range(0, max(b - a for a, b in pairwise(cuts)), step):
            parts = [rows[a + start : min(a + start + step, b)] for a, b in pairwise(cuts)]
            part = out[start : start + step]
            every = np.empty((self.size, part.size), rows.dtype)
            self._exchange([*map(_bytes, parts)], [*map(_bytes, every)])
            combine(op, list(every), part)
        return out

    def _raw(self, values: Array) -> list[Any]:
        return [_bytes(values), self._mpi.BYTE]


def _call(comm: Any, collective: str, nbytes: int, *arguments: Any) -> None:
    """Call one of MPI's collectives; all ranks must give the same ``nbytes``, see ``POLLED``."""
    if nbytes > POLLED:
        getattr(comm, collective)(*arguments)
        return
    _wait(getattr(comm, f"I{collective.lower()}")(*arguments))


def _wait(request: MPI.Request) -> None:
    """Return when a request is complete; see ``POLLING_SECONDS``."""
    deadline = time.monotonic() + POLLING_SECONDS
    while not request.Test():
        os.sched_yield()
        if time.monotonic() > deadline:
            request.Wait()
            return


def _bytes(values: Array) -> Bytes:
    return values.reshape(-1).view(np.uint8)


def _cuts(length: int, parts: int) -> list[int]:
    """Where each of ``parts`` nearly equal parts starts, and the end."""
    return [length * i // parts for i in range(parts + 1)]


def _ends(sizes: Iterable[int]) -> list[int]:
    """Where parts of these sizes start, one after the other, and the end."""
    return [0, *accumulate(sizes)]


def _table(cuts: Sequence[int]) -> tuple[list[int], list[int]]:
    """Lengths and offsets of parts, as MPI expects them."""
    return [b - a for a, b in pairwise(cuts)], list(cuts[:-1])


def _pieces(data: Bytes, size: int) -> Iterator[Bytes]:
    """Successive pieces of up to so many bytes."""
    return (data[start : start + size] for start in range(0, data.size, size))
