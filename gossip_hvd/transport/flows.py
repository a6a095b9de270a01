"""How messages are cut into pieces or fused for the wire, and wait until traffic allows them.

A chunk is large, so that it costs little time in Python. On a slow link so many bytes at once would
delay everything else. So its receiver requests it piece by piece, as large as its own link allows.
The sender learns each size from the request: ranks need no agreement, and no value depends on it.
If the wire has a fragment size, pieces are whole fragments, and both ends may choose their own.

Small messages between two ranks are fused, since a message costs more than their copies. The
receiver decides which ones, and its request names them all. No value depends on this either.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.transport.backlog import Backlog
from gossip_hvd.transport.estimator import QUEUE
from gossip_hvd.transport.traffic import Queue, Sharing, Traffic

SMALL = 1 << 17
"""Bytes up to which a message may be fused with others."""

MOST_PARTS = 28
"""As many as a request of 256 bytes can name."""

REQUEST_TIMEOUT = 4 * QUEUE
"""Seconds for which a message that is partly sent keeps the link for its next piece."""

REST = 0
"""As the size of a piece: all that is left of its message."""


@dataclass(slots=True, eq=False)
class Message:
    """One message of one exchange.

    Attributes:
        peer: world rank at the other end.
        tag: the same at both ends, unique in the exchange for this pair of ranks.
        data: what is sent, or where it is received; 1-D bytes.
        cell: index of its chunk, or -1.
        position: see ``Queue``.
        allowed: bytes that its sender may send so far; -1 before the first.
        begun: bytes of its pieces that have been given to the wire.
        moved: bytes of those that are complete.
    """

    peer: int
    tag: int
    data: Bytes
    cell: int = -1
    position: int = field(default=0, init=False)
    allowed: int = field(default=-1, init=False)
    begun: int = field(default=0, init=False)
    moved: int = field(default=0, init=False)

    @property
    def parts(self) -> Sequence[Message]:
        """The messages that it stands for; see ``Fused``."""
        return (self,)

    def complete(self) -> None:
        """Called directly before it is sent, for data that are written as late as possible."""

    def deliver(self) -> None:
        """Called when all of it has been received."""


@dataclass(slots=True, eq=False, kw_only=True)
class Fused(Message):
    """Whole messages of one peer, end to end, under the tag of the first."""

    content: Sequence[Message]

    @property
    def parts(self) -> Sequence[Message]:
        """The messages in it."""
        return self.content

    def complete(self) -> None:
        """Pack them."""
        for part in self.content:
            part.complete()
        np.concatenate([part.data for part in self.content], out=self.data)

    def deliver(self) -> None:
        """Unpack them."""
        stop = 0
        for part in self.content:
            start, stop = stop, stop + part.data.size
            part.data[...] = self.data[start:stop]


def as_one(parts: Sequence[Message]) -> Message:
    """These messages as a fused one, or the only one itself."""
    first = parts[0]
    if len(parts) == 1:
        return first
    room = np.empty(sum(part.data.size for part in parts), np.uint8)
    return Fused(first.peer, first.tag, room, first.cell, content=parts)


def fused(messages: Iterable[Message], largest: int) -> list[Message]:
    """These messages, with the small ones of each peer fused, up to ``largest`` bytes."""
    groups: list[list[Message]] = []
    filling: dict[int, tuple[list[Message], int]] = {}
    for message in messages:
        size = message.data.size
        if size > SMALL:
            groups.append([message])
            continue
        parts, free = filling.get(message.peer, ([], -1))
        if size > free or len(parts) == MOST_PARTS:
            groups.append(parts := [])
            free = largest
        parts.append(message)
        filling[message.peer] = parts, free - size
    return [as_one(parts) for parts in groups]


@dataclass(slots=True, eq=False)
class Piece:
    """Some bytes of a message.

    Attributes:
        message: to which they belong.
        data: the bytes.
        since: when they were given to the wire.
        queued: bytes that were in flight then, these included.
        later: the wire's handles of its fragments, but for the one that is being tested.
    """

    message: Message
    data: Bytes
    since: float = 0.0
    queued: int = 0
    later: Sequence[Any] = ()


class Flows:
    """The messages of one stage in one direction, peer by peer.

    Args:
        turn: flight and stage to which they belong.
        peers: of all messages that will come.
        traffic: of their direction.
        fragment: see ``Wire.fragment``.
        ordered: whether peers have the link one after the other, in the order of their messages.
            In each segment a node has one sender and one receiver. So if all nodes keep one order,
            as during backward, every link carries one transfer at a time, at its full rate.
        backlog: holds back sends that would only wait in the sockets.

    Attributes:
        left: messages that are not complete.
    """

    def __init__(
        self,
        turn: tuple[int, int],
        peers: Sequence[int],
        traffic: Traffic,
        fragment: int = 0,
        *,
        ordered: bool = False,
        backlog: Backlog | None = None,
    ) -> None:
        self._turn, self._traffic, self._unit = turn, traffic, max(1, fragment)
        self.left = self._unbegun = self._unweighed = len(peers)
        self._backlog = backlog
        self._partly_sent: dict[Queue, float] = {}
        self._counts = Counter(peers)
        self._bytes: Counter[int] = Counter()
        self._unfinished = Counter(peers)
        self._spent: Counter[int] = Counter()
        self._ordered, self._position, self._last_peer = ordered, 0, -1
        self._queues: dict[Queue, deque[tuple[Message, int | None]]] = {}
        if peers:
            traffic.begin(turn[0])

    def weigh(self, message: Message) -> None:
        """Give a message its position, and count it for its peer's part of the link."""
        self._bytes[message.peer] += max(1, message.data.nbytes)
        self._unweighed -= len(message.parts)
        if self._ordered and message.peer != self._last_peer:
            self._position, self._last_peer = self._position + 1, message.peer
        message.parts[0].position = self._position

    def add(self, message: Message, size: int | None = None) -> None:
        """Add one piece of that size; by default the whole message, to be cut as traffic says."""
        self._queues.setdefault(self._queue_of(message), deque()).append((message, size))

    def allow(self, message: Message, stop: int) -> None:
        """Add what is new of a message's first ``stop`` bytes, as one piece."""
        if stop > message.allowed:
            self.add(message, stop - max(0, message.allowed))
            message.allowed = stop

    def allow_on_credit(self, message: Message) -> None:
        """Add as much of a message as is left of its peer's credit, without a request."""
        peer = message.peer
        if not self._unfinished[peer]:  # All its messages were requested, and have been sent.
            return
        spent = self._spent.total() if self._ordered else self._spent[peer]
        left = round(self._traffic.credit * self._part(peer)) - spent
        if left > 0:
            stop = min(self._whole_fragments(left), message.data.nbytes)
            self._spent[peer] += stop
            self.allow(message, stop)

    @property
    def _loads(self) -> Counter[int]:
        """By what peers share the link; one whose messages are complete leaves it to the others."""
        # Until all sizes are known, the first peer must not seem to have the whole link.
        return self._counts if self._unweighed else self._bytes

    def _part(self, peer: int) -> float:
        return 1.0 if self._ordered else self._loads[peer] / self._loads.total()

    def _whole_fragments(self, nbytes: int) -> int:
        return -(-nbytes // self._unit) * self._unit

    @property
    def queued(self) -> bool:
        """Whether some piece has not been started."""
        return bool(self._queues)

    def release(self, go: Callable[[Piece], None]) -> None:
        """Start the pieces that traffic allows now."""
        if not self._queues:
            return
        loads = self._unfinished if self._ordered else self._loads  # An order holds to the end.
        sharing = Sharing.of(loads.values(), ordered=self._ordered)
        blocked: dict[int, int] = {}  # by peer, the position that has to wait; lowest first
        for queue in sorted(self._queues, key=attrgetter("position")):
            if queue.peer not in blocked:
                first = queue.position <= next(iter(blocked.values()), queue.position)
                if not self._release(queue, sharing, first, go):
                    blocked[queue.peer] = queue.position

    def _release(
        self, queue: Queue, sharing: Sharing, first: bool, go: Callable[[Piece], None]
    ) -> bool:
        """Start the pieces of one queue; returns whether it is empty."""
        traffic, waiting, part = self._traffic, self._queues[queue], self._part(queue.peer)
        while waiting:
            if self._link_is_taken(queue):
                return False
            message, size = waiting[0]
            rest = message.data.nbytes - message.begun
            wanted = traffic.piece(rest, part, sharing) if size is None else size
            nbytes = min(self._whole_fragments(wanted) or rest, rest)
            if not traffic.take(queue, part, nbytes, sharing, first=first):
                return False
            if size is not None or nbytes == rest:
                waiting.popleft()
            go(self._cut(message, nbytes))
            if nbytes == rest:
                self._partly_sent.pop(queue, None)
            elif self._ordered:
                self._partly_sent[queue] = traffic.clock()
        del self._queues[queue]
        return True

    def _link_is_taken(self, queue: Queue) -> bool:
        """Whether earlier sends still use the link; they are complete once a socket has them."""
        if self._backlog:
            return self._backlog.is_full()
        return any(
            other < queue and other.peer != queue.peer
            for other, sent_at in self._partly_sent.items()
            if self._traffic.clock() < sent_at + REQUEST_TIMEOUT
        )

    def _queue_of(self, message: Message) -> Queue:
        flight, stage = self._turn
        return Queue(flight, message.parts[0].position, stage, message.peer)

    def over(self, piece: Piece) -> bool:
        """Note that a piece is complete; returns whether its whole message is."""
        message = piece.message
        peer, nbytes = message.peer, piece.data.nbytes
        self._traffic.give_back(self._queue_of(message), nbytes, piece.since, piece.queued)
        message.moved += nbytes
        if message.moved < message.data.nbytes:
            return False
        self.left -= len(message.parts)
        self._unfinished[peer] -= len(message.parts)
        if not self._unfinished[peer]:
            del self._counts[peer], self._bytes[peer]
        return True

    def waiting(self) -> list[Message]:
        """The messages of which a piece has not been started."""
        return [message for queue in list(self._queues.values()) for message, _ in queue]

    def _cut(self, message: Message, nbytes: int) -> Piece:
        start, message.begun = message.begun, message.begun + nbytes
        if message.begun == message.data.nbytes:
            self._unbegun -= len(message.parts)
            if not self._unbegun:
                self._traffic.all_begun(self._turn[0])
        traffic, data = self._traffic, message.data[start : message.begun]
        return Piece(message, data, traffic.clock(), traffic.in_flight)
