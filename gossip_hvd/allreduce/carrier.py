"""Carries the messages of one all-reduce over this library's wire.

    all-to-all    each node's term of a part goes to the part's owner
    all-gather    the owner's mean goes to all other nodes, and from there to their other ranks

Both run at the same time. ``transport/exchange.py`` paces them, and ``compaction.py`` leaves out
empty blocks.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossip_hvd.allreduce.buckets import Buckets
from gossip_hvd.allreduce.compaction import Compaction, Incoming, Route
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.methods.plan import GRADIENTS, SHARED_SLOTS
from gossip_hvd.transport import Wire
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.traffic import Traffic

TERMS, MEANS = 0, 1
"""The two stages of messages between nodes."""

RULES = "mean", "copy"
"""Their names in a plan, which requests carry."""

SLOT = SHARED_SLOTS.index(GRADIENTS)


@dataclass(frozen=True)
class Link:
    """A rank's access to the others.

    Attributes:
        wire: carries the bytes.
        asking: limits what this rank requests at once.
        sending: limits what it sends at once.
        record: is told of every event.
        compact_sizes: see ``Compaction``.
        sharers: how many ranks transfer over this rank's uplink at the same time.
        is_always_paced: whether messages are requested one by one even on a fast link.
    """

    wire: Wire
    asking: Traffic
    sending: Traffic
    record: Recorder
    compact_sizes: dict[Route, int]
    sharers: int = 1
    is_always_paced: bool = False


class Arrived(NamedTuple):
    """A message that is complete: its stage, and the index of its part."""

    stage: int
    part: int


class Carrier:
    """Sends and receives the messages of one round on one rank.

    Args:
        buckets: say who sends what.
        link: to the other ranks.
        sequence: numbers the exchanges of a model, equal on all ranks.
        number: of the round.

    Attributes:
        exchanges: of both stages, and then the one inside the node, if there is one.
    """

    def __init__(self, buckets: Buckets, link: Link, sequence: int, number: int) -> None:
        self._buckets, self._sequence = buckets, sequence
        owned = [(i, peer) for i in sorted(buckets.owned) for peer in self._peers(i)]
        foreign = [(i, self._owner(i)) for i in buckets.carried if i not in buckets.owned]
        self.exchanges: list[Exchange] = []
        for stage, coming, going in ((TERMS, owned, foreign), (MEANS, foreign, owned)):
            parts = (buckets.terms, buckets.means)[stage]
            nbytes = sum(parts[i].nbytes for i, _ in coming + going)
            exchange = Exchange(
                *(link.wire, sequence, stage),
                [peer for _, peer in coming],
                [peer for _, peer in going],
                purpose=(number, RULES[stage]),
                all_to_all=True,
                paced=link.is_always_paced or link.asking.needs_pacing(nbytes // 2),
                sharers=link.sharers,
                asking=link.asking,
                sending=link.sending,
                record=link.record,
            )
            self.exchanges.append(exchange)
        self._compactions = [
            Compaction(link.compact_sizes, one, buckets.rank, number) for one in self.exchanges
        ]
        if buckets.shares_means:
            siblings = (buckets.carrier(i, buckets.node) for i in buckets.decoded)
            sources = [rank for rank in siblings if rank != buckets.rank]
            in_node = Exchange(link.wire, sequence, 0, sources, gated=False, record=link.record)
            self.exchanges.append(in_node)

    def receive_terms(self, rooms: Iterable[tuple[int, Sequence[Bytes]]]) -> None:
        """Request the other nodes' terms of some parts that this rank owns."""
        self._receive(
            TERMS,
            [(i, *one) for i, each in rooms for one in zip(self._peers(i), each, strict=True)],
        )

    def receive_means(self, rooms: Iterable[tuple[int, Bytes]]) -> None:
        """Request the means of some parts that this rank carries, from their owners."""
        self._receive(MEANS, [(index, self._owner(index), room) for index, room in rooms])

    def receive_from_siblings(self, rooms: Iterable[tuple[int, Bytes]]) -> None:
        """Receive the means of parts that other ranks of this node carry."""
        buckets = self._buckets
        self.exchanges[-1].receive(
            Message(buckets.carrier(i, buckets.node), self._tag("gather", 1, i), room, i)
            for i, room in rooms
        )

    def send_terms(self, terms: Iterable[tuple[int, Bytes]]) -> None:
        """Send this node's terms of some parts to their owners."""
        self._send(TERMS, [(index, self._owner(index), data) for index, data in terms])

    def send_means(self, means: Iterable[tuple[int, Bytes]]) -> None:
        """Send the means of some parts that this rank owns to all other nodes."""
        self._send(MEANS, [(i, peer, data) for i, data in means for peer in self._peers(i)])

    def send_to_siblings(self, index: int, mean: Bytes) -> None:
        """Pass the mean of a part that this rank carries to the other ranks of its node."""
        tag, siblings = self._tag("gather", 1, index), self._buckets.siblings
        self.exchanges[-1].send(Message(rank, tag, mean, index) for rank in siblings)

    def poll(self) -> Iterator[Arrived]:
        """Move the messages, and yield those that have arrived."""
        for stage, exchange in enumerate(self.exchanges):
            for what, message in () if exchange.done else exchange.poll():
                if what == "send":
                    continue
                if not isinstance(message, Incoming):
                    yield Arrived(MEANS, message.chunk_index)
                elif self._compactions[stage].received(message):
                    yield Arrived(stage, message.chunk_index)

    @property
    def done(self) -> bool:
        """Whether all messages of the round are complete."""
        return all(exchange.done for exchange in self.exchanges)

    @property
    def saved_bytes(self) -> int:
        """Those that compaction will save in the next round on the terms sent so far."""
        return self._compactions[TERMS].saved_bytes

    def is_idle_except(self, unsent: Container[int]) -> bool:
        """Return whether no message can move until more of the ``unsent`` parts are encoded."""
        between, in_node = self.exchanges[:2], self.exchanges[2:]
        if not all(one.is_idle_except(unsent if one.requests_once else ()) for one in between):
            return False
        every = range(len(self._buckets.means))  # A sibling's memory keeps its means until then.
        return all(not self._buckets.is_spread and one.is_idle_except(every) for one in in_node)

    def _receive(self, stage: int, rooms: Sequence[tuple[int, int, Bytes]]) -> None:
        parts = (self._buckets.terms, self._buckets.means)[stage]
        message = self._compactions[stage].to_receive
        if rooms:
            self.exchanges[stage].receive(
                [message(parts[i], peer, self._tag("data", stage, i), to) for i, peer, to in rooms]
            )

    def _send(self, stage: int, messages: Sequence[tuple[int, int, Bytes]]) -> None:
        parts = (self._buckets.terms, self._buckets.means)[stage]
        shortened = self._compactions[stage].to_send
        self.exchanges[stage].send(
            [
                Message(peer, self._tag("data", stage, i), shortened(parts[i], peer, data), i)
                for i, peer, data in messages
            ]
        )

    def _tag(self, kind: str, stage: int, index: int) -> int:
        return tag_of(kind, self._sequence, stage, index, SLOT)

    def _owner(self, index: int) -> int:
        return self._buckets.carrier(index, self._buckets.grid.chunks[index].unit)

    def _peers(self, index: int) -> list[int]:
        return [self._buckets.carrier(index, node) for node in self._buckets.others]
