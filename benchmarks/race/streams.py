"""The lower bound on a link with latency: a bare exchange of bytes over parallel TCP streams."""

from __future__ import annotations

import socket
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

PER_STREAM = 1.5e6
"""Bytes of the bandwidth-delay product for each stream: half of what one can carry."""

FEWEST, MOST = 8, 32


class Streams:
    """Each rank sends its share of a model to the next host, and receives one from the last.

    Args:
        world: an MPI communicator of all ranks, which share one clock.
        local: ranks of each host.
        run: the link and the model; see ``benchmarks.curve.points.Point.run``.
        fewest: streams, also without latency.
    """

    def __init__(self, world: Any, local: int, run: dict[str, Any], fewest: int = FEWEST) -> None:
        self._world, self._round_trip = world, run["round_trip"] / 1e3
        product = run["megabits"] / 8 * 1e6 * self._round_trip
        count = min(max(fewest, round(product / PER_STREAM)), MOST)
        size = round(run["nbytes"] * run["bits"] / 32 / local / count)
        self._data, self._room = (
            memoryview(bytes(size * count)),
            memoryview(bytearray(size * count)),
        )
        # A thread for each end of a stream keeps its messages in order.
        self._senders = [ThreadPoolExecutor(1) for _ in range(count)]
        self._receivers = [ThreadPoolExecutor(1) for _ in range(count)]
        address = socket.gethostbyname(socket.gethostname())
        with socket.create_server((address, 0), backlog=count) as server:
            after = world.allgather(server.getsockname())[(world.rank + local) % world.size]
            self._outgoing = [socket.create_connection(after) for _ in range(count)]
            self._incoming = [server.accept()[0] for _ in range(count)]
        for stream in self._outgoing:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def exchange(self) -> float:
        """Seconds from a common start until this rank has received everything."""
        # The pause is shorter than TCP's retransmission timeout, after which it would start slowly.
        known = self._round_trip / 2 * (self._world.size - 1).bit_length() + 0.005
        begin = max(self._world.allgather(time.monotonic())) + known
        time.sleep(max(0.0, begin - time.monotonic()))
        for part in self.start(self._data, self._room):
            part.result()
        return float(time.monotonic() - begin)

    def start(self, data: memoryview, room: memoryview) -> list[Future[None]]:
        """Begin to send these bytes, and to receive as many."""
        parts, size = [], -(-len(data) // len(self._outgoing))
        for i, at in enumerate(range(0, len(data), size)):
            parts += [
                self._senders[i].submit(self._outgoing[i].sendall, data[at : at + size]),
                self._receivers[i].submit(_receive, self._incoming[i], room[at : at + size]),
            ]
        return parts

    def close(self) -> None:
        """Close all streams."""
        for thread in (*self._senders, *self._receivers):
            thread.shutdown()
        for stream in (*self._outgoing, *self._incoming):
            stream.close()


def _receive(stream: socket.socket, room: memoryview) -> None:
    if stream.recv_into(room, len(room), socket.MSG_WAITALL) != len(room):
        raise ConnectionError("the peer has closed a stream")
