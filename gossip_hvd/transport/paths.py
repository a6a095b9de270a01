"""Opens the connections between ranks at the start of a job, and measures their round trip."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Any

import numpy as np

from gossip_hvd.failures.waits import Wait
from gossip_hvd.transport import tuning

if TYPE_CHECKING:
    from mpi4py import MPI

TAG = 32_767
"""The largest tag that every MPI has; the program's own messages are unlikely to use it."""

PINGS = 3
"""Round trips to each peer; the shortest counts, since the first waits for the peer to begin."""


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


def round_trip(mpi: Any, leaders: MPI.Comm, wait: Wait) -> float:
    """The longest round trip from this host to some others, in seconds; collective.

    Args:
        mpi: the MPI module.
        leaders: one rank of each host. Each measures to those 1, 2, 4, … places after it, so every
            border between two sites is crossed.
        wait: ends this if a host does not answer.
    """
    me, size = leaders.Get_rank(), leaders.Get_size()
    offsets = [1 << i for i in range((size - 1).bit_length())]
    nothing = np.empty(0, np.uint8)
    shortest = dict.fromkeys(offsets, float("inf"))
    sends: list[MPI.Request] = []
    awaited: list[tuple[MPI.Request, int, int, float | None]] = []

    def ping(offset: int, left: int) -> None:
        peer = (me + offset) % size
        awaited.append((leaders.Irecv(nothing, peer, 1), offset, left, time.perf_counter()))
        sends.append(leaders.Isend(nothing, peer, 0))

    def listen(offset: int, left: int) -> None:
        awaited.append((leaders.Irecv(nothing, (me - offset) % size, 0), offset, left, None))

    for offset in offsets:
        listen(offset, PINGS)
        ping(offset, PINGS)
    while awaited:
        index, done = mpi.Request.Testany([request for request, *_ in awaited])
        if not done:
            _pause(wait)
            continue
        _, offset, left, sent = awaited.pop(index)
        if sent is None:
            sends.append(leaders.Isend(nothing, (me - offset) % size, 1))
        else:
            shortest[offset] = min(shortest[offset], time.perf_counter() - sent)
        if left > 1:
            (listen if sent is None else ping)(offset, left - 1)
    _complete(mpi, sends, wait)
    return max(shortest.values(), default=0.0)


def _complete(mpi: Any, requests: list[MPI.Request], wait: Wait) -> None:
    while not mpi.Request.Testall(requests):
        _pause(wait)


def _pause(wait: Wait) -> None:
    wait.check()
    os.sched_yield()
