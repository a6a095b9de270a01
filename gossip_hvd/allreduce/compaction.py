"""Sends the messages of a quantized all-reduce without their empty blocks, where that pays.

A receiver must know a message's size before it arrives. So both ends derive a *capacity* from the
earlier messages of that part between them, which both have seen. A compact message is padded to
it, and what exceeds it follows as a second message, which needs no request. The receiver restores
the whole message, so no value depends on any of this.

A part with few empty blocks travels as it is, and is looked at again only now and then.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from gossip_hvd.allreduce.parts import Part
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.compression.codec import Records
from gossip_hvd.compression.empty_blocks import compact_size, compacted, expand
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

DENSE = 0.85
"""A message travels as it is if its capacity would be more than this fraction of it."""

REVIEW = 16
"""The rounds between two looks at the messages that travel as they are."""

DECAY = 1 / 16
"""The fraction by which the expected size falls in a round, unless the message is larger."""

Route = tuple[int, int, int, int, int]
"""A stage, the sending and the receiving rank, a part's first address, and its message's bytes."""


@dataclass(slots=True, eq=False, kw_only=True)
class Incoming(Message):
    """A part's message as it is received: whole, the beginning of its compact form, or the rest.

    Attributes:
        part: its form.
        whole: the memory of the restored message.
        compact: that of the compact form, once its size is known.
    """

    part: Part
    whole: Bytes
    compact: Bytes | None = None


class Compaction:
    """Shortens and restores the messages of one stage.

    Args:
        sizes: by route, the expected bytes of the next compact message; it lasts from round to
            round, and is changed here.
        exchange: carries the messages.
        rank: this rank.
        number: of the round.

    Attributes:
        saved_bytes: by which the messages sent so far will be shorter in the next round.
    """

    def __init__(self, sizes: dict[Route, int], exchange: Exchange, rank: int, number: int) -> None:
        self._sizes, self._exchange, self._rank = sizes, exchange, rank
        self._reviews, self.saved_bytes = number % REVIEW == 0, 0
        self._last: tuple[Part, Bytes] | None = None  # A mean goes to all peers.

    def to_send(self, part: Part, peer: int, data: Bytes) -> Bytes:
        """Return what a peer expects of a part's message; any rest is sent at once."""
        route = self._route(part, self._rank, peer)
        capacity = self._capacity(route)
        if not (records := self._records(part, route, capacity)):
            return data
        if self._last is None or self._last[0] is not part:
            self._last = part, compacted(data, records)
        compact = self._last[1]
        self._learn(route, compact.size)
        self.saved_bytes += part.nbytes - (self._capacity(route) or part.nbytes)
        if not capacity:
            return data
        if compact.size <= capacity:
            return np.concatenate([compact, np.zeros(capacity - compact.size, np.uint8)])
        rest = Message(peer, self._tag_of_rest(part), compact[capacity:], part.chunk.index)
        self._exchange.send_direct(rest)
        return compact[:capacity]

    def to_receive(self, part: Part, peer: int, tag: int, room: Bytes) -> Incoming:
        """Return the message that brings a peer's values of a part into ``room``."""
        capacity = self._capacity(self._route(part, peer, self._rank))
        data = np.empty(capacity, np.uint8) if capacity else room
        return Incoming(peer, tag, data, part.chunk.index, part=part, whole=room)

    def received(self, message: Incoming) -> bool:
        """Restore a message that has arrived; return False if its rest must arrive first."""
        part, is_compact = message.part, message.data is not message.whole
        route = self._route(part, message.peer, self._rank)
        if not (records := self._records(part, route, is_compact)):
            return True
        if not is_compact:
            self._learn(route, compacted(message.data, records).size)
            return True
        compact = message.data if message.compact is None else message.compact
        size = compact_size(compact, message.whole, records)
        if size > compact.size:
            self._receive_rest(message, size)
            return False
        self._learn(route, size)
        expand(compact, message.whole, records)
        return True

    def _receive_rest(self, first: Incoming, size: int) -> None:
        part, compact = first.part, np.empty(size, np.uint8)
        compact[: first.data.size] = first.data
        about = first.peer, self._tag_of_rest(part), compact[first.data.size :], part.chunk.index
        self._exchange.receive_direct(
            Incoming(*about, part=part, whole=first.whole, compact=compact)
        )

    def _route(self, part: Part, sender: int, receiver: int) -> Route:
        return self._exchange.stage, sender, receiver, part.chunk.start, part.nbytes

    def _capacity(self, route: Route) -> int:
        """Return the bytes that travel at first; 0 if the message travels as it is."""
        nbytes = route[-1]
        expected = self._sizes.get(route, nbytes)
        capacity = expected + math.isqrt(expected)
        return capacity if capacity < DENSE * nbytes else 0

    def _records(self, part: Part, route: Route, is_compact: object) -> Records | None:
        """Return the records of a message if they are counted in this round."""
        is_counted = is_compact or self._reviews or route not in self._sizes
        records = part.codec.records(part.size) if is_counted else None
        return records if records and records.number else None

    def _learn(self, route: Route, size: int) -> None:
        before = self._sizes[route] if self._capacity(route) else 0
        self._sizes[route] = max(size, before - math.ceil(DECAY * before))

    def _tag_of_rest(self, part: Part) -> int:
        return tag_of("again", self._exchange.flight, self._exchange.stage, part.chunk.index)
