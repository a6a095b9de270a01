"""Messages that wait until traffic allows them, and the pieces in which they travel.

A cell is large, so that it costs little time in Python. On a slow link so many bytes at once would
delay everything else. So its receiver requests it piece by piece, as large as its own link allows.
The sender learns each size from the request: ranks need no agreement, and no value depends on it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.transport.traffic import UNEVEN, Sharing, Traffic, Turn

REST = 0
"""As the size of a piece: all that is left of its message."""


@dataclass(slots=True, eq=False)
class Message:
    """One message of one exchange.

    Attributes:
        peer: world rank at the other end.
        tag: the same at both ends, unique in the exchange for this pair of ranks.
        data: what is sent, or where it is received; 1-D bytes.
        cell: index of its cell, or -1.
        begun: bytes of its pieces that have been given to the wire.
        moved: bytes of those that are complete.
    """

    peer: int
    tag: int
    data: Bytes
    cell: int = -1
    begun: int = field(default=0, init=False)
    moved: int = field(default=0, init=False)

    @property
    def parts(self) -> Sequence[Message]:
        """The messages that it stands for; see ``parcels``."""
        return (self,)

    def complete(self) -> None:
        """Called directly before it is sent, for data that are written as late as possible."""

    def deliver(self) -> None:
        """Called when all of it has been received."""


@dataclass(slots=True, eq=False)
class Piece:
    """Some bytes of a message, on the wire ``since`` that time."""

    message: Message
    data: Bytes
    since: float = 0.0


class Flows:
    """The messages of one stage in one direction, peer by peer.

    Args:
        turn: flight and stage to which they belong.
        peers: of all messages that will come.
        traffic: of their direction.

    Attributes:
        left: messages that are not complete.
    """

    def __init__(self, turn: Turn, peers: Sequence[int], traffic: Traffic) -> None:
        self._turn, self._traffic = turn, traffic
        self.left = self._unbegun = self._unweighed = len(peers)
        self._counts = Counter(peers)
        self._bytes: Counter[int] = Counter()
        self._queues: dict[int, deque[tuple[Message, int | None]]] = {}
        if peers:
            traffic.begin(turn)

    def weigh(self, message: Message) -> None:
        """Count a message for its peer's part of the link."""
        self._bytes[message.peer] += max(1, message.data.nbytes)
        self._unweighed -= len(message.parts)

    def add(self, message: Message, size: int | None = None) -> None:
        """Add one piece of that size; by default the whole message, to be cut as traffic says."""
        self._queues.setdefault(message.peer, deque()).append((message, size))

    def release(self, go: Callable[[Piece], None]) -> None:
        """Start the pieces that traffic allows now."""
        if not any(self._queues.values()):
            return
        # Until all sizes are known, the first peer must not seem to have the whole link.
        loads = self._counts if self._unweighed else self._bytes
        traffic, total = self._traffic, loads.total()
        least = min(loads.values())
        sharing = Sharing(least / total, max(loads.values()) > UNEVEN * least)
        for peer, queue in self._queues.items():
            part = loads[peer] / total
            while queue:
                message, size = queue[0]
                rest = message.data.nbytes - message.begun
                wanted = traffic.piece(rest, part, sharing) if size is None else size
                nbytes = min(wanted or rest, rest)
                if not traffic.take(self._turn, peer, part, nbytes, sharing):
                    break
                if size is not None or nbytes == rest:
                    queue.popleft()
                go(self._cut(message, nbytes))

    def over(self, piece: Piece) -> bool:
        """Note that a piece is complete; returns whether its whole message is."""
        message = piece.message
        self._traffic.give_back(self._turn, message.peer, piece.data.nbytes, piece.since)
        message.moved += piece.data.nbytes
        if message.moved < message.data.nbytes:
            return False
        self.left -= len(message.parts)
        return True

    def waiting(self) -> list[Message]:
        """The messages of which a piece has not been started."""
        return [message for queue in self._queues.values() for message, _ in queue]

    def _cut(self, message: Message, nbytes: int) -> Piece:
        start, message.begun = message.begun, message.begun + nbytes
        if message.begun == message.data.nbytes:
            self._unbegun -= len(message.parts)
            if not self._unbegun:
                self._traffic.all_begun(self._turn)
        return Piece(message, message.data[start : message.begun], self._traffic.clock())
