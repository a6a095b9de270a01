"""One exchange: all messages of one stage, posted, polled and finished over any wire.

A receiver posts a receive and then sends its peer a *request* that names the message's tag; the
sender waits for the request. So data never arrives before its buffer is posted, the next round of a
fast node cannot delay the current round of a slow one, and the receiver decides in which order its
link is used, and in pieces or fused messages of which size (see ``flows``).

Requests and sends pass through the same scheduler (see ``traffic``). Messages may be added chunk by
chunk, as their memory becomes free; their number is known from the beginning.

On a link with latency every request and every handshake of MPI would cost a trip. There both ends
cut all data into the wire's *fragments*, which need no handshake, and a sender has a *credit* of
one bandwidth-delay product, which it sends unrequested. So a stage takes one one-way trip beside
the time of its bytes, and the wire stores at most that credit for a receiver that is late.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable
from typing import Any
from zlib import crc32

import numpy as np

from gossip_hvd.errors import PlanError
from gossip_hvd.failures.deadlock import OWN_DECISION
from gossip_hvd.failures.events import Recorder
from gossip_hvd.transport import Wire
from gossip_hvd.transport.backlog import Backlog
from gossip_hvd.transport.flows import MOST_PARTS, REST, Flows, Piece, as_one, fused
from gossip_hvd.transport.flows import Message as Message
from gossip_hvd.transport.traffic import Traffic

KINDS = {"data": 0, "request": 1, "note": 2, "gather": 3, "vote": 4, "answer": 5, "again": 6}
SLOTS = 4
SEQUENCES = 16
REQUEST, UNUSED = 4 + MOST_PARTS, -1
"""Numbers of a request: of the round, its kind, ``Link.congested``, the end of the piece, and tags
or ``UNUSED``."""

OUTGOING, INCOMING = ("send", "tell", "told"), ("receive", "hear")
"""How data travel: on request, or without one."""


def tag_of(kind: str, flight: int, stage: int, cell: int = 0, slot: int = 0) -> int:
    """The tag of a message; flights and stages wrap around, long after they are over."""
    sequence = (flight * 2 + stage % 2) % SEQUENCES
    return ((cell * SLOTS + slot) * len(KINDS) + KINDS[kind]) * SEQUENCES + sequence


def cell_of(tag: int) -> int:
    """The cell that a tag names."""
    return tag // (SLOTS * len(KINDS) * SEQUENCES)


class Exchange:
    """All messages of one stage.

    Args:
        wire: what carries them.
        flight: sequence number of the flight, equal on all ranks.
        stage: index of the stage in its round.
        sources: the peer of every message that will be received.
        destinations: the peer of every message that will be sent.
        purpose: number and kind of the round, which requests carry: if one rank averages and the
            other trains, both find out at once.
        gated: whether messages must be requested; not within a node.
        ordered: whether all ranks add their messages in about the same order; see ``Flows``.
        sharers: how many ranks transfer over this rank's uplink at the same time.
        asking: limits what this rank requests, over all its exchanges; None for no limit.
        sending: likewise, limits what it sends.
        record: told of every event.
    """

    def __init__(
        self,
        wire: Wire,
        flight: int,
        stage: int,
        sources: Iterable[int] = (),
        destinations: Iterable[int] = (),
        *,
        purpose: tuple[int, str] = (0, ""),
        gated: bool = True,
        ordered: bool = False,
        sharers: int = 1,
        asking: Traffic | None = None,
        sending: Traffic | None = None,
        record: Recorder | None = None,
    ) -> None:
        self.flight, self.stage, self._purpose = flight, stage, purpose
        self._kind = crc32(purpose[1].encode())
        self._wire, self._gated = wire, gated
        self._record = record or Recorder(1)
        self._polling = threading.Lock()
        self._handles: list[Any] = []
        self._pending: list[tuple[str, Piece]] = []
        coming, going = list(sources), list(destinations if gated else ())
        turn = flight, stage
        asking, sending = asking or Traffic(), sending or Traffic()
        self._link, self._clock = asking.link, asking.clock
        if gated:  # That of sockets changes when connections are made and nodes are lost.
            asking.link.round_trip, asking.link.sharers = wire.round_trip, sharers
        self._fragment = wire.fragment if gated else 0
        backlog = Backlog(wire, asking) if ordered and self._fragment else None
        self._unrequested = Flows(turn, coming, asking, self._fragment, ordered=ordered)
        self._unsent = Flows(turn, going, sending, self._fragment, ordered=ordered, backlog=backlog)
        self._expected = Counter(going)
        # A sender that uses its credit cannot know which messages its receiver would fuse.
        self._fused_bytes = asking.whole if gated and not self._fragment else 0
        self._on_credit: list[Message] = []
        self._requested: list[tuple[list[tuple[int, int]], int]] = []
        self._held: dict[tuple[int, int], Message] = {}
        for peer in list(self._expected):
            self._await_request(peer)
        self._record("post", flight, stage)

    def receive(self, messages: Iterable[Message]) -> None:
        """Request these messages, as traffic allows."""
        for message in fused(messages, self._fused_bytes) if self._fused_bytes else messages:
            self._unrequested.weigh(message)
            self._unrequested.add(message, REST if len(message.parts) > 1 else None)
        self._unrequested.release(self._ask)

    def send(self, messages: Iterable[Message]) -> None:
        """Send these messages, each once its receiver has requested it."""
        for message in messages:
            if self._gated:
                self._unsent.weigh(message)
                self._held[message.peer, message.tag] = message
                if self._fragment:
                    self._on_credit.append(message)
            else:
                self.tell(message)
        self._grant()
        self._unsent.release(self._send)

    def tell(self, message: Message, *, reported: bool = False) -> None:
        """Send a message that its receiver awaits already; ``poll`` may report it as "told"."""
        self._note("send", self._post_whole("told" if reported else "tell", message))

    def hear(self, message: Message) -> None:
        """Await a message that its sender will ``tell``."""
        self._post_whole("hear", message)

    @property
    def done(self) -> bool:
        """True once nothing is outstanding."""
        return not (self._handles or self._unrequested.left or self._unsent.left)

    @property
    def idle(self) -> bool:
        """True while no message that has been added is under way."""
        waiting = self._held or self._unsent.queued
        return not waiting and all(what == "request" for what, _ in self._pending)

    def poll(self) -> list[tuple[str, Message]]:
        """Move what can move; returns what has completed: "send", "receive" or "hear", and what.

        Raises:
            PeerLostError: where the wire reports a failed transfer.
            PlanError: where a peer is in another exchange.
        """
        # Two threads that test one MPI request corrupt the heap. They may take turns: on a GPU,
        # backward and its hooks run on another thread than the step.
        if not self._polling.acquire(blocking=False):
            raise AssertionError("two threads poll one exchange at the same time")
        try:
            return self._poll()
        finally:
            self._polling.release()

    def _poll(self) -> list[tuple[str, Message]]:
        if self._unrequested.left:
            self._link.polled(self._clock())
        # Not in ``send``: under delayed timing the background thread is to quantize the messages.
        for message in self._on_credit:
            self._unsent.allow_on_credit(message)
        self._on_credit.clear()
        whole: list[tuple[str, Message]] = []
        requested = True
        while requested:  # Only one request of a peer is awaited; the next may have come too.
            requested = False
            for what, piece in self._take_complete():
                if what == "request":
                    self._request_came(piece.message)
                    requested = True
                elif what != "ask" and self._completed(what, piece):
                    if what == "receive":
                        piece.message.deliver()
                    whole += [(what, part) for part in piece.message.parts]
            self._unrequested.release(self._ask)
            self._unsent.release(self._send)
        return whole

    def outstanding(self) -> list[tuple[str, Message]]:
        """What is outstanding, for an error: what is waited for, and which message."""
        found = {p.message: what for what, p in self._pending if what in OUTGOING + INCOMING}
        for what, messages in (
            ("receive", self._unrequested.waiting()),
            ("send", self._unsent.waiting()),
            ("request", self._held.values()),
        ):
            found |= {message: what for message in messages if message not in found}
        return [(what, part) for message, what in found.items() for part in message.parts]

    def _take_complete(self) -> list[tuple[str, Piece]]:
        ready = sorted(self._wire.test(self._handles))
        ready = [i for i in ready if not self._pending[i][1].later or self._test_later(i)]
        complete = [self._pending[i] for i in ready]
        for i in reversed(ready):
            del self._handles[i], self._pending[i]
        return complete

    def _test_later(self, index: int) -> bool:
        """A piece's first open fragment is complete: test the others; True if none is left."""
        piece = self._pending[index][1]
        done = set(self._wire.test(list(piece.later)))
        left = [handle for i, handle in enumerate(piece.later) if i not in done]
        if left:
            self._handles[index], *piece.later = left
        return not left

    def _ask(self, piece: Piece) -> None:
        self._post("receive", piece)
        if self._gated:
            message = piece.message
            stop = REST if message.begun == message.data.nbytes else message.begun
            tags = [part.tag for part in message.parts]
            said = [self._purpose[0], self._kind, self._link.congested, stop, *tags]
            words = np.array(said + [UNUSED] * (REQUEST - len(said)), np.int64)
            self._post_whole("ask", Message(message.peer, self._request_tag, words.view(np.uint8)))

    def _send(self, piece: Piece) -> None:
        piece.message.complete()
        self._post("send", piece)
        self._note("send", piece)

    @property
    def _request_tag(self) -> int:
        return tag_of("request", self.flight, self.stage)

    def _await_request(self, peer: int) -> None:
        if self._expected[peer]:
            room = np.empty(8 * REQUEST, np.uint8)
            self._post_whole("request", Message(peer, self._request_tag, room))

    def _request_came(self, request: Message) -> None:
        number, kind, congested, stop, *tags = request.data.view(np.int64).tolist()
        if (number, kind) != (self._purpose[0], self._kind):
            raise PlanError(
                f"rank {self._wire.rank} is in round {self._purpose[0]} ({self._purpose[1]}), and "
                f"rank {request.peer} in round {number} of another kind: one of them averages, or "
                "has made another number of steps. Let all ranks take equally many steps and call "
                f"the same operations in the same order. {OWN_DECISION} A backward pass that has "
                "raised may have begun its round too, unless timing='blocking'."
            )
        self._link.requested(self._clock(), congested=bool(congested))
        peer = request.peer
        named = [(peer, tag) for tag in tags[: len(tags) - tags.count(UNUSED)]]
        self._record("request", self.flight, self.stage, cell_of(tags[0]), peer)
        if stop == REST:
            self._expected[peer] -= len(named)
        self._await_request(peer)
        self._grant_one(named, stop)

    def _grant(self) -> None:
        """Let go what was requested before it was ready."""
        requested, self._requested = self._requested, []
        for named, stop in requested:
            self._grant_one(named, stop)

    def _grant_one(self, named: list[tuple[int, int]], stop: int) -> None:
        """Let the messages with these peers and tags go up to ``stop``, once all are ready."""
        if not all(map(self._held.__contains__, named)):
            self._requested.append((named, stop))
        elif stop == REST:
            message = as_one([self._held.pop(at) for at in named])
            self._unsent.allow(message, message.data.nbytes)
        else:
            self._unsent.allow(self._held[named[0]], stop)

    def _completed(self, what: str, piece: Piece) -> bool:
        """Count a complete piece; returns whether ``poll`` reports its message."""
        record, nbytes = self._record, piece.data.nbytes
        if what in INCOMING:
            self._note("received", piece)
            record.bytes_received += nbytes if self._gated else 0
            return what == "hear" or self._unrequested.over(piece)
        self._note("sent", piece)
        if self._gated:
            record.bytes_sent += nbytes
        else:  # Messages that need no request stay inside the node.
            record.bytes_shared += nbytes
        return what == "told" or (what == "send" and self._unsent.over(piece))

    def _post_whole(self, what: str, message: Message) -> Piece:
        self._post(what, piece := Piece(message, message.data))
        return piece

    def _post(self, what: str, piece: Piece) -> None:
        verb = self._wire.send if what == "ask" or what in OUTGOING else self._wire.receive
        peer, tag, data, size = piece.message.peer, piece.message.tag, piece.data, self._fragment
        self._handles.append(verb(peer, tag, data[: size or None]))
        if 0 < size < data.size:
            starts = range(size, data.size, size)
            piece.later = [verb(peer, tag, data[start : start + size]) for start in starts]
        self._pending.append((what, piece))

    def _note(self, what: str, piece: Piece) -> None:
        message = piece.message
        self._record(what, self.flight, self.stage, message.cell, message.peer, piece.data.nbytes)
