"""Opens the connections between ranks at the start of a job, and measures them."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip_hvd.failures.waits import Wait
from gossip_hvd.transport import FAR
from gossip_hvd.transport.backlog import tcp_sockets
from gossip_hvd.transport.mpi import tuning
from gossip_hvd.transport.tcp import borrowed, tcp_info

if TYPE_CHECKING:
    from mpi4py import MPI

TAG = 32_767
"""The largest tag that every MPI has; the program's own messages are unlikely to use it."""

PINGS = 3
"""Round trips to each peer; the shortest counts, since the first waits for the peer to begin."""

PROBE, PROBES = 1 << 22, 8
"""Bytes that measure a bandwidth, and how often they are sent; a busy host is slow in some."""


def open_connections(mpi: Any, comm: MPI.Intracomm, wait: Wait) -> None:
    """Let the lower rank of each pair open all its connections; collective, before other messages.

    Open MPI opens a connection at its first use. If both ends open several to each other at the
    same time, it closes some whose messages are then never sent. A message takes the next
    connection but one, and says how many follow; a synchronous one takes the very next.
    """
    rank, size = comm.Get_rank(), comm.Get_size()
    connections = tuning.connections()
    if size > tuning.SOCKETS // 3 and connections == 1:  # unless the user has asked for more
        return
    counts = np.arange(2 * connections)[::-1].copy()
    sends = []
    for peer in range(rank + 1, size):
        for i in range(counts.size):
            if i == counts.size // 2:
                sends.append(comm.Issend(counts[:1], peer, TAG - 1))
            sends.append(comm.Isend(counts[i : i + 1], peer, TAG))
    following = np.zeros(1, counts.dtype)
    for peer in range(rank):
        _complete(mpi, [comm.Irecv(following, peer, TAG)], wait)
        rest = np.empty((int(following[0]), 1), counts.dtype)
        _complete(mpi, [comm.Irecv(room, peer, TAG) for room in rest], wait)
        # Only now, since this sends an acknowledgment.
        _complete(mpi, [comm.Irecv(following, peer, TAG - 1)], wait)
    _complete(mpi, sends, wait)


def round_trip(mpi: Any, leaders: MPI.Comm, sockets: Iterable[int], wait: Wait) -> float:
    """The longest round trip from this host to some others, in seconds; collective.

    Args:
        mpi: the MPI module.
        leaders: one rank of each host. Each measures to those 1, 2, 4, … places after it, so every
            border between two sites is crossed.
        sockets: the file descriptors of MPI's connections, as far as they are known.
        wait: ends this if a host does not answer.
    """
    me, size = leaders.Get_rank(), leaders.Get_size()
    offsets = [1 << i for i in range((size - 1).bit_length())]
    targets, sources = ([(me + way * offset) % size for offset in offsets] for way in (1, -1))
    longest = max(round_trips(mpi, leaders, targets, sources, wait), default=0.0)
    return without_wait_for_cores(longest, sockets, other_hosts=size - 1)


def without_wait_for_cores(ping: float, sockets: Iterable[int], other_hosts: int) -> float:
    """Return the kernel's round trip in place of a long ping, if it finds all other hosts near.

    A ping also waits for a core at both ends. So a busy machine would seem to have a link with
    latency, and would send all its data in small fragments.

    Args:
        ping: seconds of the longest round trip that the ranks have measured.
        sockets: the file descriptors of this rank's connections.
        other_hosts: how many these must reach; on RDMA, for example, they reach none.
    """
    if ping < FAR:
        return ping
    _, shortest = tcp_round_trips(sockets)
    if len(shortest) < other_hosts:
        return ping
    by_kernel = max(shortest.values(), default=ping)
    return by_kernel if by_kernel < FAR / 2 else ping


def round_trips(
    mpi: Any, comm: MPI.Comm, targets: Sequence[int], sources: Sequence[int], wait: Wait
) -> list[float]:
    """Seconds to each of ``targets`` and back; answers ``sources``, who measure to this rank."""
    nothing = np.empty(0, np.uint8)
    shortest = dict.fromkeys(targets, float("inf"))
    sends: list[MPI.Request] = []
    requests: list[MPI.Request] = []
    awaited: list[tuple[int, int, float | None]] = []

    def ping(peer: int, left: int) -> None:
        requests.append(comm.Irecv(nothing, peer, 1))
        awaited.append((peer, left, time.perf_counter()))
        sends.append(comm.Isend(nothing, peer, 0))

    def listen(peer: int, left: int) -> None:
        requests.append(comm.Irecv(nothing, peer, 0))
        awaited.append((peer, left, None))

    for peer in sources:
        listen(peer, PINGS)
    for peer in targets:
        ping(peer, PINGS)
    while awaited:
        index, done = mpi.Request.Testany(requests)
        if not done:
            _pause(wait)
            continue
        del requests[index]
        peer, left, sent = awaited.pop(index)
        if sent is None:
            sends.append(comm.Isend(nothing, peer, 1))
        else:
            shortest[peer] = min(shortest[peer], time.perf_counter() - sent)
        if left > 1:
            (listen if sent is None else ping)(peer, left - 1)
    _complete(mpi, sends, wait)
    return list(shortest.values())


def bandwidth(mpi: Any, comm: MPI.Comm, target: int, source: int, wait: Wait) -> float:
    """Bits per second in a ring, in which this rank sends to ``target`` and hears ``source``."""
    sent, received, nothing = np.ones(PROBE, np.uint8), np.empty(PROBE, np.uint8), np.empty(0, "B")
    shortest = float("inf")
    for _ in range(PROBES):
        began = time.perf_counter()
        _complete(mpi, [comm.Irecv(received, source, 2), comm.Isend(sent, target, 2)], wait)
        # A send is complete before it has travelled, so the target confirms it.
        _complete(mpi, [comm.Irecv(nothing, target, 3), comm.Isend(nothing, source, 3)], wait)
        shortest = min(shortest, time.perf_counter() - began)
    return 8 * PROBE / shortest


def tcp_round_trips(sockets: Iterable[int] | None = None) -> tuple[list[str], dict[str, float]]:
    """What the kernel knows of this process's TCP connections.

    The kernel answers also while a process waits for a core, so a loaded machine does not look far.

    Args:
        sockets: the file descriptors of the connections; by default all.

    Returns:
        The IP addresses of this end, and by those of the other ends the shortest round trip in
        seconds.
    """
    own, shortest = set(), dict[str, float]()
    for _, here, peer, seconds in _connections(tcp_sockets() if sockets is None else sockets):
        own.add(here)
        if seconds is not None:
            shortest[peer] = min(shortest.get(peer, float("inf")), seconds)
    return sorted(own), shortest


def near_sockets(sockets: Iterable[int], limit: float) -> set[int]:
    """Those of these file descriptors whose other end is less than so many seconds away."""
    found = list(_connections(sockets))
    near = {peer for _, _, peer, seconds in found if seconds is not None and seconds < limit}
    return {descriptor for descriptor, _, peer, _ in found if peer in near}


def _connections(sockets: Iterable[int]) -> Iterator[tuple[int, str, str, float | None]]:
    """Descriptor, the addresses of both ends, and the shortest round trip, if there was one."""
    for descriptor in sockets:
        with suppress(OSError), borrowed(descriptor) as one:
            yield descriptor, one.getsockname()[0], one.getpeername()[0], tcp_info(one).round_trip


def _complete(mpi: Any, requests: list[MPI.Request], wait: Wait) -> None:
    while not mpi.Request.Testall(requests):
        _pause(wait)


def _pause(wait: Wait) -> None:
    wait.check()
    os.sched_yield()
