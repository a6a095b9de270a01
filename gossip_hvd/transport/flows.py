"""Queues the messages of one stage, and cuts them into pieces as flow control allows.

A chunk is large, so that it costs little time in Python. On a slow link so many bytes at once would
delay everything else. So its receiver requests it piece by piece, as large as its own link allows.
The sender learns each size from the request: ranks need no agreement, and no value depends on it.
If the wire has a fragment size, pieces are whole fragments, and both ends may choose their own.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.transport.backlog import Backlog
from gossip_hvd.transport.estimator import QUEUE_TIME
from gossip_hvd.transport.messages import Message
from gossip_hvd.transport.traffic import QueueKey, Sharing, Traffic

REQUEST_TIMEOUT = 4 * QUEUE_TIME
"""The most seconds for which a message that is partly sent keeps the link for its next piece."""

REST = 0
"""As the size of a piece: all that is left of its message."""


@dataclass(slots=True, eq=False)
class Piece:
    """A part of a message that is given to the wire as one transfer.

    Attributes:
        message: to which they belong.
        data: the bytes.
        since: when they were given to the wire.
        queued: bytes that were in flight then, these included.
        queue: from which it came; None if it needs no request.
        later: the wire's handles of its fragments, but for the one that is being tested.
    """

    message: Message
    data: Bytes
    since: float = 0.0
    queued: int = 0
    queue: QueueKey | None = None
    later: Sequence[Any] = ()


class Flows:
    """Queues the messages of one stage in one direction, peer by peer.

    Args:
        turn: flight and stage to which they belong.
        peers: of all messages that will come.
        traffic: of their direction.
        fragment: see ``Wire.fragment``.
        order_timeout: unless it is 0, peers have the link one after the other, in the order of
            their messages, and one that is silent for so many seconds is passed over. In each
            segment a node has one sender and one receiver. So if all nodes keep one order, as
            during backward, every link carries one transfer at a time, at its full rate.
        backlog: holds back sends that would only wait in the sockets.
        all_to_all: whether all ranks exchange parts of one size, in however many messages.

    Attributes:
        unfinished: how many messages are not complete.
        unfinished_bytes: of the registered messages, those that are not complete.
        peer_order: the sort key of the peers of one position; by default they keep the order of
            their first messages.
    """

    def __init__(
        self,
        turn: tuple[int, int],
        peers: Sequence[int],
        traffic: Traffic,
        fragment: int = 0,
        *,
        order_timeout: float = 0.0,
        backlog: Backlog | None = None,
        all_to_all: bool = False,
    ) -> None:
        self._turn, self._traffic, self._fragment = turn, traffic, max(1, fragment)
        self.unfinished = self._unstarted = self._unregistered = len(peers)
        self.unfinished_bytes, self._has_priority = 0, bool(peers)
        self._backlog, self._all_to_all = backlog, all_to_all
        self.peer_order: Callable[[int], tuple[int, ...]] = lambda _: ()
        self._partly_sent: dict[QueueKey, float] = {}
        self._expected_loads = Counter(set(peers) if all_to_all else peers)
        self._bytes: Counter[int] = Counter()
        self._unfinished_by_peer = Counter(peers)
        self._credit_spent: Counter[int] = Counter()
        self._order_timeout, self._ordered = order_timeout, order_timeout > 0
        self._position, self._last_peer = 0, -1
        self._queues: dict[QueueKey, deque[tuple[Message, int | None]]] = {}
        if peers:
            traffic.add_waiting_stage(turn[0])

    def register(self, message: Message) -> None:
        """Give a message its position, and count its bytes for its peer's share of the link."""
        self._bytes[message.peer] += max(1, message.data.nbytes)
        self.unfinished_bytes += message.data.nbytes
        self._unregistered -= message.count
        if self._ordered and message.peer != self._last_peer:
            self._position, self._last_peer = self._position + 1, message.peer
        message.position = self._position

    def enqueue(self, message: Message, size: int | None = None) -> None:
        """Queue one piece of that size; by default the whole message, to be cut later."""
        self._queues.setdefault(self._queue_of(message), deque()).append((message, size))

    def start_whole(self, message: Message) -> Piece:
        """Return a registered message as one piece, which starts now whatever the window allows."""
        queue, nbytes = self._queue_of(message), message.data.nbytes
        self._traffic.reserve(queue, nbytes)
        return self._next_piece(queue, message, nbytes)

    def _queue_of(self, message: Message) -> QueueKey:
        flight, stage = self._turn
        return QueueKey(flight, message.position, stage, message.peer)

    def grant(self, message: Message, stop: int) -> None:
        """Allow a message's first ``stop`` bytes to be sent; the new ones become one piece."""
        if stop > message.granted:
            self.enqueue(message, stop - max(0, message.granted))
            message.granted = stop

    def grant_credit(self, message: Message) -> None:
        """Grant as much of a message as is left of its peer's credit, without a request."""
        peer = message.peer
        if not self._unfinished_by_peer[peer]:  # All its messages were requested and sent.
            return
        spent = self._credit_spent.total() if self._ordered else self._credit_spent[peer]
        left = round(self._traffic.credit * self._share_of(peer)) - spent
        if left > 0:
            stop = min(self._round_up_to_fragments(left), message.data.nbytes)
            self._credit_spent[peer] += stop
            self.grant(message, stop)

    def give_up_priority(self) -> None:
        """Let newer rounds no longer leave room for this stage's messages."""
        if self._has_priority:
            self._has_priority = False
            self._traffic.remove_waiting_stage(self._turn[0])

    @property
    def _loads(self) -> Counter[int]:
        """The weights by which peers share the link; a peer that has finished has none."""
        # Until all sizes are known, the first peer must not seem to have the whole link.
        return self._expected_loads if self._unregistered else self._bytes

    def _share_of(self, peer: int) -> float:
        return 1.0 if self._ordered else self._loads[peer] / self._loads.total()

    def _round_up_to_fragments(self, nbytes: int) -> int:
        return -(-nbytes // self._fragment) * self._fragment

    @property
    def has_queued(self) -> bool:
        """Whether some piece has not been started."""
        return bool(self._queues)

    def start_pieces(self, start: Callable[[Piece], None]) -> None:
        """Call ``start`` for each piece that flow control allows now, by priority."""
        if not self._queues:
            return
        # An ordered stage counts all its unfinished peers, so that the order holds to the end.
        loads = self._unfinished_by_peer if self._ordered else self._loads
        sharing = Sharing.of(loads.values(), self._order_timeout, all_to_all=self._all_to_all)
        blocked: set[int] = set()
        waiting = math.inf  # the lowest position that waits for the window, not for a late peer
        for queue in sorted(self._queues, key=self._priority):
            first = queue.position <= waiting
            if queue.peer in blocked or self._start_from_queue(queue, sharing, first, start):
                continue
            blocked.add(queue.peer)
            if first and not (self._ordered and self._traffic.is_silent(queue, sharing.timeout)):
                waiting = queue.position

    def _priority(self, queue: QueueKey) -> tuple[int, ...]:
        return queue.position, *self.peer_order(queue.peer)

    def _start_from_queue(
        self, queue: QueueKey, sharing: Sharing, first: bool, start: Callable[[Piece], None]
    ) -> bool:
        """Start the pieces of one queue; return whether the queue is empty now."""
        traffic, waiting, share = self._traffic, self._queues[queue], self._share_of(queue.peer)
        while waiting:
            if (self._backlog or self._partly_sent) and self._link_is_busy(queue):
                return False
            message, size = waiting[0]
            rest = message.data.nbytes - message.started
            wanted = traffic.piece_size(rest, share, sharing) if size is None else size
            nbytes = min(self._round_up_to_fragments(wanted) or rest, rest)
            if not traffic.try_reserve(queue, share, nbytes, sharing, first=first):
                return False
            if size is not None or nbytes == rest:
                waiting.popleft()
            start(self._next_piece(queue, message, nbytes))
            if nbytes == rest:
                self._partly_sent.pop(queue, None)
            elif self._ordered:
                self._partly_sent[queue] = traffic.clock()
        del self._queues[queue]
        return True

    def _link_is_busy(self, queue: QueueKey) -> bool:
        """Whether earlier sends still use the link; they are complete once a socket has them."""
        if self._backlog and self._backlog.is_full():
            return True
        timeout = min(REQUEST_TIMEOUT, self._order_timeout)
        return any(
            other < queue and other.peer != queue.peer
            for other, sent_at in self._partly_sent.items()
            if self._traffic.clock() < sent_at + timeout
        )

    def complete_piece(self, piece: Piece) -> bool:
        """Record that a piece is complete; return whether its whole message is."""
        message = piece.message
        peer, nbytes = message.peer, piece.data.nbytes
        assert piece.queue is not None
        self._traffic.end_reservation(piece.queue, nbytes, piece.since, piece.queued)
        message.completed += nbytes
        self.unfinished_bytes -= nbytes
        if message.completed < message.data.nbytes:
            return False
        self.unfinished -= message.count
        self._unfinished_by_peer[peer] -= message.count
        if not self._unfinished_by_peer[peer]:
            del self._expected_loads[peer], self._bytes[peer]
        return True

    def queued_messages(self) -> list[Message]:
        """Return the messages of which a piece has not been started."""
        return [message for queue in list(self._queues.values()) for message, _ in queue]

    def _next_piece(self, queue: QueueKey, message: Message, nbytes: int) -> Piece:
        offset, message.started = message.started, message.started + nbytes
        if message.started == message.data.nbytes:
            self._unstarted -= message.count
            if not self._unstarted:
                self.give_up_priority()
        traffic, data = self._traffic, message.data[offset : message.started]
        return Piece(message, data, traffic.clock(), traffic.in_flight, queue)
