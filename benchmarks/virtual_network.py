"""A network in virtual time for the simulated wire: bandwidth, latency and queues.

    socket ─► the sender's link ─► the receiver's link ─► half a round trip ─► arrival

Each link is a first-in, first-out queue of packets with a bandwidth. Two ranks have one connection
in each direction, which keeps a fixed window of bytes unacknowledged, as TCP does once it has found
the bandwidth. So connections share a link equally, and what exceeds a window waits in the socket.
As in Open MPI, a message above ``EAGER`` bytes needs a handshake first.

The model has no congestion control, slow start, packet loss or processor time. Only the testbed
(``benchmarks/testbed``) shows their effects.
"""

from __future__ import annotations

import heapq
import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.transport import EAGER, FAR
from gossip_hvd.transport.simulated import Key, MemoryWire, SentMessage, Switchboard

PACKET_BYTES = 1 << 14

HANDSHAKE_BYTES = 64

Callback = Callable[[], None]


@dataclass(slots=True)
class _Transfer:
    """A message in a socket, with the bytes that have not left it yet."""

    unsent: int
    on_arrival: Callback
    on_sent: Callback | None = None


@dataclass(slots=True)
class _Connection:
    """The bytes from one rank to another; they arrive in order."""

    socket: deque[_Transfer] = field(default_factory=deque)
    unacknowledged: int = 0


class VirtualNetwork:
    """Carries bytes between ranks; time passes only in ``advance``.

    Args:
        groups: the ranks that share a link, such as those of a host or a site. Messages within a
            group arrive at once.
        bandwidth: bytes per second of each link, in each direction.
        round_trip: seconds between two groups and back, if no packet waits.
        queue_time: seconds for which the packets of a single connection may wait at a link.

    Attributes:
        now: virtual seconds since the start.
    """

    def __init__(
        self,
        groups: Sequence[Sequence[int]],
        bandwidth: float,
        round_trip: float = 0.0,
        queue_time: float = 0.003,
    ) -> None:
        self.now, self.bandwidth, self.round_trip = 0.0, bandwidth, round_trip
        self._queue_time = queue_time
        self._group_of = {rank: group for group, ranks in enumerate(groups) for rank in ranks}
        self._outgoing_busy_until = [0.0] * len(groups)
        self._incoming_busy_until = [0.0] * len(groups)
        self._connections: dict[int, dict[int, _Connection]] = defaultdict(
            lambda: defaultdict(_Connection)
        )
        self._events: list[tuple[float, int, Callback]] = []
        self._event_numbers = itertools.count()

    def clock(self) -> float:
        """Return the virtual time, in place of ``time.monotonic``."""
        return self.now

    def advance(self, seconds: float) -> None:
        """Let time pass, and move all packets that travel meanwhile."""
        until = self.now + seconds
        while self._events and self._events[0][0] <= until:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = until

    def backlog(self, rank: int) -> int:
        """Return the bytes that wait in a rank's sockets."""
        return sum(t.unsent for one in self._connections[rank].values() for t in one.socket)

    def transmit(
        self, sender: int, receiver: int, nbytes: int, on_sent: Callback, on_arrival: Callback
    ) -> None:
        """Start a message; ``on_sent`` is called when the sender may reuse its buffer."""
        if self._group_of[sender] == self._group_of[receiver]:
            on_sent()
            on_arrival()
        elif nbytes <= EAGER:
            on_sent()
            self._write(sender, receiver, _Transfer(nbytes, on_arrival))
        else:  # The first bytes announce it, and the rest follows the receiver's answer.
            rest = partial(
                self._write, sender, receiver, _Transfer(nbytes - EAGER, on_arrival, on_sent)
            )
            answer = partial(self._write, receiver, sender, _Transfer(HANDSHAKE_BYTES, rest))
            self._write(sender, receiver, _Transfer(EAGER, answer))

    def _schedule(self, time: float, event: Callback) -> None:
        heapq.heappush(self._events, (time, next(self._event_numbers), event))

    def _write(self, sender: int, receiver: int, transfer: _Transfer) -> None:
        self._connections[sender][receiver].socket.append(transfer)
        self._send_packets(sender, receiver)

    def _send_packets(self, sender: int, receiver: int, acknowledged: int = 0) -> None:
        """Move packets from a socket to the sender's link, as far as the window allows."""
        connection, group = self._connections[sender][receiver], self._group_of[sender]
        connection.unacknowledged -= acknowledged
        window = self.bandwidth * (self.round_trip + self._queue_time)
        while connection.socket and connection.unacknowledged < window:
            transfer = connection.socket[0]
            nbytes = min(PACKET_BYTES, transfer.unsent)
            transfer.unsent -= nbytes
            connection.unacknowledged += nbytes
            if not transfer.unsent:
                connection.socket.popleft()
                if transfer.on_sent:
                    transfer.on_sent()
            on_arrival = None if transfer.unsent else transfer.on_arrival
            begin = max(self.now, self._outgoing_busy_until[group])
            self._outgoing_busy_until[group] = begin + nbytes / self.bandwidth
            # It enters the receiver's link while it leaves the sender's.
            self._schedule(begin, partial(self._forward, sender, receiver, nbytes, on_arrival))

    def _forward(
        self, sender: int, receiver: int, nbytes: int, on_arrival: Callback | None
    ) -> None:
        """Queue a packet at the receiver's link, and schedule its arrival and acknowledgment."""
        group = self._group_of[receiver]
        end = max(self.now, self._incoming_busy_until[group]) + nbytes / self.bandwidth
        self._incoming_busy_until[group] = end
        if on_arrival:
            self._schedule(end + self.round_trip / 2, on_arrival)
        self._schedule(end + self.round_trip, partial(self._send_packets, sender, receiver, nbytes))


@dataclass
class TimedSwitchboard(Switchboard):
    """A switchboard whose messages cross a ``network``; without one they take no time."""

    network: VirtualNetwork | None = None
    _crossing: set[SentMessage] = field(default_factory=set)

    def wire(self, rank: int, channel: int = 0) -> TimedWire:
        """Return the wire of one virtual rank."""
        return TimedWire(rank, self, channel)

    def _post(self, key: Key, data: Bytes) -> SentMessage:
        message = super()._post(key, data)

        def release_buffer() -> None:  # as a socket does that has taken the bytes
            message.data, message.done = message.data.copy(), True

        if self.network:
            self._crossing.add(message)
            arrive = partial(self._crossing.remove, message)
            self.network.transmit(*key[:2], data.nbytes, release_buffer, arrive)
        return message

    def _next(self, key: Key) -> SentMessage | None:
        message = super()._next(key)
        return None if message in self._crossing else message


class TimedWire(MemoryWire):
    """One rank's end of a ``TimedSwitchboard``, with its network's round trip and backlog."""

    def __init__(self, rank: int, board: TimedSwitchboard, channel: int = 0) -> None:
        super().__init__(rank, board, channel)
        self._network = board.network
        self.round_trip = board.network.round_trip if board.network else 0.0
        self.fragment = EAGER if self.round_trip >= FAR else 0

    def backlog(self) -> int:
        """Return the bytes that wait in this rank's sockets."""
        return self._network.backlog(self.rank) if self._network else 0
