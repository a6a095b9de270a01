"""Posts and polls all messages of one stage, over any wire.

A receiver posts a receive and then sends its peer a *request* that names the message's tag; the
sender waits for the request. So data never arrives before its buffer is posted, the next round of a
fast node cannot delay the current round of a slow one, and the receiver decides in which order its
link is used, and in pieces or fused messages of which size (see ``flows``).

Requests and sends pass through the same scheduler (see ``traffic``). Messages may be added chunk by
chunk, as their memory becomes free; their number is known from the beginning.

In an all-reduce on a fast link, requests and windows would take much of the processor's time.
There a receiver may send each peer one request for all messages of the stage, which then travel
whole as soon as they are added. Each receiver decides that alone, by its own estimate of the link.

On a link with latency every request and every handshake of MPI would cost a trip. There both ends
cut all data into the wire's *fragments*, which need no handshake, and a sender has a *credit* of
one bandwidth-delay product, which it sends unrequested. So a stage takes one one-way trip beside
the time of its bytes, and the wire stores at most that credit for a receiver that is late.

A sender need not wait for a late receiver: ``held_up_by_late_peers`` names the messages whose data
it may replace by copies, and after ``detach`` another thread may complete the exchange.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Container, Iterable
from functools import partial
from itertools import repeat
from typing import Any
from zlib import crc32

import numpy as np

from gossip_hvd.errors import PlanError
from gossip_hvd.failures.deadlock import OWN_DECISION
from gossip_hvd.transport import Wire
from gossip_hvd.transport.backlog import Backlog
from gossip_hvd.transport.flows import REST, Flows, Piece
from gossip_hvd.transport.messages import (
    MAX_FUSED_PARTS,
    Expected,
    PlannedFusion,
    fuse,
    fuse_adjacent,
    fuse_small,
)
from gossip_hvd.transport.messages import Message as Message
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.traffic import MIN_PIECES, Traffic

KINDS = {"data": 0, "request": 1, "note": 2, "gather": 3, "vote": 4, "answer": 5, "again": 6}
SLOTS = 4
SEQUENCES = 16
REQUEST, UNUSED = 4 + MAX_FUSED_PARTS, -1
"""A request has so many int32 numbers: the round, its kind, ``LinkEstimator.congested``, the end of
the piece, and tags or ``UNUSED``."""

WHOLE_STAGE = -1
"""As the end of a requested piece: all messages of the stage, each in one piece."""

LATE = 2e-3
"""Seconds of a wait without a request from a peer, after which that peer counts as late. Ranks that
keep in step come sooner, and their messages are not worth copying."""

OUTGOING, INCOMING = ("send", "direct send", "reported send"), ("receive", "direct receive")
"""The kinds of transfers that carry data; direct ones need no request. The two other kinds are
"request", which comes from a peer, and "own request"."""


def tag_of(kind: str, flight: int, stage: int, chunk: int = 0, slot: int = 0) -> int:
    """Return the tag of a message.

    It holds the kind, the chunk, the slot, and the flight and stage modulo a small number, so that
    messages of neighbouring flights and stages never match.
    """
    sequence = (flight * 2 + stage % 2) % SEQUENCES
    return ((chunk * SLOTS + slot) * len(KINDS) + KINDS[kind]) * SEQUENCES + sequence


def chunk_index_of(tag: int) -> int:
    """Return the index of the chunk that a tag names."""
    return tag // (SLOTS * len(KINDS) * SEQUENCES)


class Exchange:
    """Moves all messages of one stage, as their receivers request them.

    Args:
        wire: what carries them.
        flight: sequence number of the flight, equal on all ranks.
        stage: index of the stage in its round.
        sources: the peer of every message that will be received.
        destinations: the peer of every message that will be sent.
        purpose: number and kind of the round, which requests carry: if one rank averages and the
            other trains, both find out at once.
        gated: whether messages must be requested; not within a node.
        all_to_all: whether every rank sends to all its peers. Then rank r sends to r + 1, r + 2, …,
            so that they do not all load one link at a time.
        paced: False to request all messages of a peer at once, unless the wire has fragments. The
            caller should then add those to receive before their senders have them.
        order_timeout: 0, unless all ranks add their messages in about one order; see ``Flows``.
        fusible: the messages, to receive and to send, that may wait for each other. They are fused
            where the wire has fragments; elsewhere the receiver fuses what it has at hand.
        sharers: how many ranks transfer over this rank's uplink at the same time.
        asking: limits what this rank requests, over all its exchanges; None for no limit.
        sending: likewise, limits what it sends.
        record: told of every event.

    Attributes:
        requests_once: whether each peer gets one request, for all its messages.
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
        all_to_all: bool = False,
        paced: bool = True,
        order_timeout: float = 0.0,
        fusible: tuple[Iterable[Expected], Iterable[Expected]] = ((), ()),
        sharers: int = 1,
        asking: Traffic | None = None,
        sending: Traffic | None = None,
        record: Recorder | None = None,
    ) -> None:
        self.flight, self.stage, self._purpose = flight, stage, purpose
        self._kind = crc32(purpose[1].encode()) >> 1
        self._request_tag = tag_of("request", flight, stage)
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
        backlog = Backlog(wire, asking, order_timeout) if order_timeout and self._fragment else None
        flows = partial(
            Flows, turn, fragment=self._fragment, order_timeout=order_timeout, all_to_all=all_to_all
        )
        self._incoming = flows(coming, asking)
        self._outgoing = flows(going, sending, backlog=backlog)
        if all_to_all:
            self._outgoing.peer_order = lambda peer: (peer < wire.rank, peer)
        self._unrequested_peers = set(coming)
        self.requests_once = gated and not (paced or self._fragment)
        self._unpaced_peers: set[int] = set()  # which have requested all their messages
        self._requests_expected = Counter(going)
        # A sender that uses its credit cannot know which messages its receiver would fuse.
        self._fused_bytes = asking.max_fused_bytes if gated and not self._fragment else 0
        self._incoming_groups, self._outgoing_groups = (
            PlannedFusion(expected if self._fragment else (), self._fragment)
            for expected in fusible
        )
        self._on_credit: list[Message] = []
        self._early_requests: list[tuple[list[tuple[int, int]], int]] = []
        self._awaiting_request: dict[tuple[int, int], Message] = {}
        self._has_requested: dict[int, bool] = {}  # by peer, since the last look for late ones
        self._next_look: float | None = None
        self._detached = False
        for peer in list(self._requests_expected):
            self._post_request_receive(peer)
        self._record("post", flight, stage)

    def receive(self, messages: Iterable[Message], batch: int = 0) -> None:
        """Request these messages, as fast as flow control allows.

        Up to ``batch`` bytes that are adjacent in memory travel as one piece, unless the link has
        become slow.
        """
        if self.requests_once:
            self._receive_unpaced(messages)
            return
        messages = self._incoming_groups.add(messages)
        uncut = min(batch, self._link.window // MIN_PIECES) if batch and self._fused_bytes else 0
        if uncut:
            messages = fuse_adjacent(messages, uncut)
        for message in fuse_small(messages, self._fused_bytes) if self._fused_bytes else messages:
            self._incoming.register(message)
            is_whole = message.count > 1 or message.data.size < uncut
            self._incoming.enqueue(message, REST if is_whole else None)
        self._incoming.start_pieces(self._request_piece)

    def send(self, messages: Iterable[Message]) -> None:
        """Send these messages, each once its receiver has requested it."""
        for message in self._outgoing_groups.add(messages):
            if not self._gated:
                self.send_direct(message)
                continue
            self._outgoing.register(message)
            if message.peer in self._unpaced_peers:
                self._send_piece(self._outgoing.start_whole(message))
                continue
            self._awaiting_request[message.peer, message.tag] = message
            if self._fragment:
                self._on_credit.append(message)
        self._grant_early_requests()
        self._outgoing.start_pieces(self._send_piece)

    def send_direct(self, message: Message, *, reported: bool = False) -> None:
        """Send a message without a request; ``poll`` returns it only if ``reported``."""
        self._record_piece(
            "send", self._post_whole("reported send" if reported else "direct send", message)
        )

    def receive_direct(self, message: Message) -> None:
        """Receive a message that its sender sends with ``send_direct``."""
        self._post_whole("direct receive", message)

    @property
    def done(self) -> bool:
        """True once nothing is outstanding."""
        return not (self._handles or self._incoming.unfinished or self._outgoing.unfinished)

    def is_idle_except(self, chunks: Container[int]) -> bool:
        """Return whether no message is under way, except to receive the chunks of these indices."""
        if self._awaiting_request or self._outgoing.has_queued:
            return False
        return all(
            what == "request" or (what == "receive" and piece.message.chunk_index in chunks)
            for what, piece in self._pending
        )

    def poll(self) -> list[tuple[str, Message]]:
        """Move what can move; return the kind and the message of each completed transfer.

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
        if self._incoming.unfinished:
            self._link.note_poll(self._clock())
        # Not in ``send``: under delayed timing the background thread is to quantize the messages.
        for message in self._on_credit:
            self._outgoing.grant_credit(message)
        self._on_credit.clear()
        whole: list[tuple[str, Message]] = []
        requested = True
        while requested:  # Only one request of a peer is awaited; the next may have come too.
            requested = False
            for what, piece in self._take_complete():
                if what == "request":
                    self._handle_request(piece.message)
                    requested = True
                elif what != "own request" and self._count_completed(what, piece):
                    if what == "receive":
                        piece.message.after_receive()
                    whole += zip(repeat(what), piece.message.parts)
            self._incoming.start_pieces(self._request_piece)
            self._outgoing.start_pieces(self._send_piece)
        return whole

    def outstanding(self) -> list[tuple[str, Message]]:
        """Return the kind and the message of each incomplete transfer, for an error's text."""
        found = {p.message: what for what, p in self._pending if what in OUTGOING + INCOMING}
        for what, messages in (
            ("receive", self._incoming.queued_messages()),
            ("send", self._outgoing.queued_messages()),
            ("request", self._awaiting_request.values()),
        ):
            found |= {message: what for message in messages if message not in found}
        return [(what, part) for message, what in found.items() for part in message.parts]

    def held_up_by_late_peers(self) -> list[tuple[str, Message]] | None:
        """Return the unrequested sends to late peers, and the direct receives from them.

        No piece of these sends is in flight, so their ``data`` may be replaced. Call it again and
        again during a wait: it looks once in ``LATE`` seconds, and returns None in between.
        """
        now, due = self._clock(), self._next_look
        if due is not None and now < due:
            return None
        active, self._has_requested, self._next_look = set(self._has_requested), {}, now + LATE
        if due is None:
            return None
        active.update(piece.message.peer for what, piece in self._pending if what == "send")
        sends = [m for m in self._awaiting_request.values() if m.completed < m.data.nbytes]
        found = [("send", message) for message in sends]
        found += [(what, p.message) for what, p in self._pending if what == "direct receive"]
        return [(what, message) for what, message in found if message.peer not in active]

    def detach(self) -> None:
        """Count the remaining messages as sent, and let them no longer hold up newer rounds."""
        self._detached = True
        self._record.byte_counts.sent += self._outgoing.unfinished_bytes
        self._outgoing.give_up_priority()

    def _take_complete(self) -> list[tuple[str, Piece]]:
        complete = []
        for i in sorted(self._wire.test(self._handles), reverse=True):
            if not self._pending[i][1].later or self._test_other_fragments(i):
                complete.append(self._pending.pop(i))
                del self._handles[i]
        return complete[::-1]

    def _test_other_fragments(self, index: int) -> bool:
        """Test a piece's other fragments once its first is complete; return whether all are."""
        piece = self._pending[index][1]
        done = set(self._wire.test(list(piece.later)))
        left = [handle for i, handle in enumerate(piece.later) if i not in done]
        if left:
            self._handles[index], *piece.later = left
        return not left

    def _request_piece(self, piece: Piece) -> None:
        self._post("receive", piece)
        if self._gated:
            message = piece.message
            stop = REST if message.started == message.data.nbytes else message.started
            self._send_request(message, stop)

    def _receive_unpaced(self, messages: Iterable[Message]) -> None:
        """Post these receives, and then request the whole stage from peers that lack a request."""
        first_by_peer: dict[int, Message] = {}
        for message in messages:
            self._incoming.register(message)
            self._post("receive", self._incoming.start_whole(message))
            if message.peer in self._unrequested_peers:
                first_by_peer.setdefault(message.peer, message)
        for message in first_by_peer.values():
            self._send_request(message, WHOLE_STAGE)
        self._unrequested_peers.difference_update(first_by_peer)

    def _send_request(self, message: Message, stop: int) -> None:
        tags = [part.tag for part in message.parts]
        said = [self._purpose[0], self._kind, self._link.congested, stop, *tags]
        words = np.array(said + [UNUSED] * (REQUEST - len(said)), np.int32)
        request = Message(message.peer, self._request_tag, words.view(np.uint8))
        self._post_whole("own request", request)

    def _send_piece(self, piece: Piece) -> None:
        piece.message.before_send()
        self._post("send", piece)
        self._record_piece("send", piece)

    def _post_request_receive(self, peer: int) -> None:
        if self._requests_expected[peer]:
            room = np.empty(4 * REQUEST, np.uint8)
            self._post_whole("request", Message(peer, self._request_tag, room))

    def _handle_request(self, request: Message) -> None:
        number, kind, congested, stop, *tags = request.data.view(np.int32).tolist()
        if (number, kind) != (self._purpose[0], self._kind):
            raise PlanError(
                f"rank {self._wire.rank} is in round {self._purpose[0]} ({self._purpose[1]}), and "
                f"rank {request.peer} in round {number} of another kind: one of them averages, or "
                "has made another number of steps. Let all ranks take equally many steps and call "
                f"the same operations in the same order. {OWN_DECISION} A backward pass that has "
                "raised may have begun its round too, unless timing='blocking'."
            )
        self._link.note_request(self._clock(), congested=bool(congested))
        peer = request.peer
        self._has_requested[peer] = True
        named = [(peer, tag) for tag in tags[: len(tags) - tags.count(UNUSED)]]
        self._record("request", self.flight, self.stage, chunk_index_of(tags[0]), peer)
        if stop == WHOLE_STAGE:
            self._send_unpaced_to(peer)
            return
        if stop == REST:
            self._requests_expected[peer] -= len(named)
        self._post_request_receive(peer)
        # With fragments the sender has fused the same messages already, under the first tag.
        self._grant_request(named[:1] if self._fragment else named, stop)

    def _send_unpaced_to(self, peer: int) -> None:
        """Send this peer's messages that are ready; ``send`` starts its later ones at once."""
        self._unpaced_peers.add(peer)
        for key in [key for key in self._awaiting_request if key[0] == peer]:
            self._send_piece(self._outgoing.start_whole(self._awaiting_request.pop(key)))

    def _grant_early_requests(self) -> None:
        """Grant the requests that arrived before their messages were ready."""
        requested, self._early_requests = self._early_requests, []
        for named, stop in requested:
            self._grant_request(named, stop)

    def _grant_request(self, named: list[tuple[int, int]], stop: int) -> None:
        """Grant the messages with these peers and tags up to ``stop``, once all are ready."""
        if not all(map(self._awaiting_request.__contains__, named)):
            self._early_requests.append((named, stop))
        elif stop == REST:
            message = fuse([self._awaiting_request.pop(at) for at in named])
            self._outgoing.grant(message, message.data.nbytes)
        else:
            self._outgoing.grant(self._awaiting_request[named[0]], stop)

    def _count_completed(self, what: str, piece: Piece) -> bool:
        """Count a complete piece; return whether ``poll`` reports its message."""
        record, nbytes = self._record, piece.data.nbytes
        if what in INCOMING:
            self._record_piece("received", piece)
            record.byte_counts.received += nbytes if self._gated else 0
            return what == "direct receive" or self._incoming.complete_piece(piece)
        self._record_piece("sent", piece)
        if self._gated:
            record.byte_counts.sent += 0 if self._detached and what == "send" else nbytes
        else:  # Messages that need no request stay inside the node.
            record.bytes_shared += nbytes
        return what == "reported send" or (what == "send" and self._outgoing.complete_piece(piece))

    def _post_whole(self, what: str, message: Message) -> Piece:
        self._post(what, piece := Piece(message, message.data))
        return piece

    def _post(self, what: str, piece: Piece) -> None:
        verb = self._wire.send if what == "own request" or what in OUTGOING else self._wire.receive
        peer, tag, data, size = piece.message.peer, piece.message.tag, piece.data, self._fragment
        self._handles.append(verb(peer, tag, data[: size or None]))
        if 0 < size < data.size:
            starts = range(size, data.size, size)
            piece.later = [verb(peer, tag, data[start : start + size]) for start in starts]
        self._pending.append((what, piece))

    def _record_piece(self, what: str, piece: Piece) -> None:
        message = piece.message
        self._record(
            what, self.flight, self.stage, message.chunk_index, message.peer, piece.data.nbytes
        )
