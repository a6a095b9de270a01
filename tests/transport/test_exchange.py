"""Exchanges: data is sent only on request, arrives in any order, and is polled by one thread."""

from __future__ import annotations

import random as stdlib_random
import threading
from collections import Counter, deque
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import Any

import numpy as np
import pytest
from repeats import repeats

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import PeerLostError, PlanError
from gossip_hvd.transport import EAGER
from gossip_hvd.transport.estimator import (
    QUEUE_TIME,
    SHORT_QUEUE_TIME,
    SLOW_WINDOWS,
    WINDOW_ROUND_TRIPS,
)
from gossip_hvd.transport.exchange import (
    KINDS,
    SEQUENCES,
    SLOTS,
    UNUSED,
    Exchange,
    Message,
    chunk_index_of,
    tag_of,
)
from gossip_hvd.transport.flows import REST, Flows
from gossip_hvd.transport.messages import MAX_FUSED_PART_BYTES, MAX_FUSED_PARTS
from gossip_hvd.transport.recorder import Recorder
from gossip_hvd.transport.simulated import MemoryWire, Switchboard
from gossip_hvd.transport.traffic import (
    MAX_PIECES,
    MIN_PIECE_BYTES,
    ROUND_TIMEOUT,
    QueueKey,
    Traffic,
)


def exchange_of(
    wire: Any,
    flight: int,
    stage: int,
    receives: list[Message],
    sends: list[Message] | None = None,
    coming: list[int] | None = None,
    **options: Any,
) -> Exchange:
    """An exchange with all its messages, or one that still waits for messages from ``coming``."""
    sources = coming or [m.peer for m in receives]
    destinations = [m.peer for m in sends or []]
    exchange = Exchange(wire, flight, stage, sources, destinations, **options)
    exchange.receive(receives)
    exchange.send(sends or [])
    return exchange


REQUEST = tag_of("request", 0, 0)


@dataclass
class ScriptedWire:
    """Records all calls. A transfer ends when the test calls ``complete``."""

    rank: int = 0
    round_trip, fragment = 0.0, 0
    asked: list[tuple[str, int, int]] = field(default_factory=list)
    buffers: list[Bytes] = field(default_factory=list)
    completed: set[int] = field(default_factory=set)

    def send(self, peer: int, tag: int, data: Bytes) -> int:
        self.buffers.append(data)
        self.asked.append(("send", peer, tag))
        return len(self.asked) - 1

    def receive(self, peer: int, tag: int, data: Bytes) -> int:
        self.buffers.append(data)
        self.asked.append(("receive", peer, tag))
        return len(self.asked) - 1

    def test(self, handles: list[Any]) -> list[int]:
        return [i for i, handle in enumerate(handles) if handle in self.completed]

    def complete(self, *transfer: Any) -> None:
        self.completed.add(self.asked.index(transfer))

    def peer_requests(self, peer: int, tag: int, flight: int = 0) -> None:
        """Deliver the peer's request for the message with this tag."""
        request = tag_of("request", flight, 0)
        requests = [i for i, asked in enumerate(self.asked) if asked == ("receive", peer, request)]
        at = next(i for i in requests if i not in self.completed)
        self.buffers[at].view(np.int32)[:] = (
            0,
            0,
            False,
            REST,
            tag,
            *[UNUSED] * (MAX_FUSED_PARTS - 1),
        )
        self.completed.add(at)

    def data_sent(self) -> list[tuple[int, int]]:
        """Peer and tag of all data that was sent, without requests."""
        return [(peer, tag) for verb, peer, tag in self.asked if verb == "send" and tag != REQUEST]


class StrictWire(MemoryWire):
    """Fails if data is sent before the receiver has posted its receive."""

    def send(self, peer: int, tag: int, data: Bytes) -> Any:
        kind = tag // SEQUENCES % len(KINDS)
        if kind == KINDS["data"]:
            assert self._board._slots.get((self.rank, peer, tag)), "no receive is posted"
        return super().send(peer, tag, data)


def data(n: int = 4, value: int = 0) -> Bytes:
    return np.full(n, value, np.uint8)


def finish(exchanges: list[Exchange], seed: int, turns: int = 100_000) -> None:
    draw = stdlib_random.Random(seed)
    for _ in range(turns):
        going = [exchange for exchange in exchanges if not exchange.done]
        if not going:
            return
        draw.choice(going).poll()
    raise AssertionError([exchange.outstanding() for exchange in exchanges])


# Requests --------------------------------------------------------------------------------------


def test_a_receive_is_posted_before_its_request_is_sent() -> None:
    wire = ScriptedWire()
    exchange_of(wire, 0, 0, [Message(1, 8, data()), Message(2, 9, data()), Message(1, 7, data())])
    asked = [(1, 8), (1, 7), (2, 9)]
    assert wire.asked == [
        step for peer, tag in asked for step in (("receive", peer, tag), ("send", peer, REQUEST))
    ]
    said = [int(b.view(np.int32)[4]) for b in wire.buffers if b.size == 128]
    assert said == [8, 7, 9]


def test_all_to_all_sends_begin_with_the_next_rank() -> None:
    wire, peers = ScriptedWire(rank=2), (0, 1, 3, 4)
    sends = [Message(peer, 8, data()) for peer in peers]
    exchange = exchange_of(wire, 0, 0, [], sends, all_to_all=True)
    for peer in peers:
        wire.peer_requests(peer, 8)
    exchange.poll()
    assert [peer for peer, _ in wire.data_sent()] == [3, 4, 0, 1]


def test_no_data_leaves_before_its_receivers_request() -> None:
    wire = ScriptedWire()
    sends = [Message(1, 8, data()), Message(2, 9, data()), Message(1, 7, data())]
    exchange = exchange_of(wire, 0, 0, [], sends)
    assert wire.asked == [("receive", 1, REQUEST), ("receive", 2, REQUEST)]
    assert exchange.poll() == []
    assert [what for what, _ in exchange.outstanding()] == ["request"] * 3

    wire.peer_requests(1, 7)
    assert exchange.poll() == []
    assert wire.asked[2:] == [("receive", 1, REQUEST), ("send", 1, 7)], (
        "data was sent that is not requested yet"
    )
    wire.peer_requests(2, 9)
    wire.peer_requests(1, 8)
    exchange.poll()
    assert sorted(wire.data_sent()) == [(1, 7), (1, 8), (2, 9)]
    assert [what for what, _ in exchange.outstanding()] == ["send"] * 3


def test_a_request_may_arrive_before_its_message_is_ready() -> None:
    wire = ScriptedWire()
    exchange = Exchange(wire, 0, 0, [], [1])
    wire.peer_requests(1, 8)
    exchange.poll()
    assert wire.data_sent() == []
    assert not exchange.done
    exchange.send([Message(1, 8, data())])
    assert wire.data_sent() == [(1, 8)]


def test_an_exchange_without_requests_sends_at_once() -> None:
    wire = ScriptedWire()
    exchange = exchange_of(
        wire, 0, 0, [Message(1, 8, data())], [Message(2, 9, data())], gated=False
    )
    assert wire.asked == [("receive", 1, 8), ("send", 2, 9)]
    exchange.send([Message(3, 9, data())])
    assert wire.asked[2:] == [("send", 3, 9)]


@pytest.mark.parametrize("asks", [1, 3, None])
def test_traffic_limits_the_bytes_that_are_requested_at_once(asks: int | None) -> None:
    wire = ScriptedWire()
    receives = [Message(1, tag, data()) for tag in range(10, 18)]
    exchange = exchange_of(wire, 0, 0, receives, asking=Traffic(asks and 4 * asks))
    for turn in range(9):
        posted = [tag for verb, _, tag in wire.asked if verb == "receive"]
        assert posted == [*range(10, min(18, 10 + turn + (asks or 8)))]
        assert len(exchange.outstanding()) == 8 - turn
        if turn < 8:
            wire.complete("receive", 1, 10 + turn)
            assert [m.tag for _, m in exchange.poll()] == [10 + turn]


def asked(wire: ScriptedWire) -> list[int]:
    return [tag for verb, _, tag in wire.asked if verb == "receive"]


def test_a_newer_exchange_uses_only_what_the_older_one_leaves_free() -> None:
    wire, traffic = ScriptedWire(), Traffic(18)
    old = [Message(1, tag, data(6)) for tag in (10, 11, 12, 13)]
    young = [Message(1, tag, data(6)) for tag in range(20, 30)]
    first = exchange_of(wire, 3, 0, [], asking=traffic, coming=[1] * 4)
    second = exchange_of(wire, 4, 0, young, asking=traffic)
    assert asked(wire) == [20], "the newer exchange must leave room for the older one"
    first.receive(old)
    assert asked(wire) == [20, 10, 11, 12]
    wire.complete("receive", 1, 20)
    second.poll()
    assert asked(wire) == [20, 10, 11, 12], "the newer exchange must wait for the older one"
    for tag in (10, 11, 12, 13):
        wire.complete("receive", 1, tag)
        first.poll()
    second.poll()
    assert asked(wire) == [20, 10, 11, 12, 13, 21, 22, 23], (
        "the last exchange must use the whole limit"
    )


def test_a_newer_flight_uses_the_link_while_peers_of_the_older_one_are_late() -> None:
    now = [0.0]
    traffic = Traffic(2, clock=lambda: now[0])
    for flight in (0, 1):
        traffic.add_waiting_stage(flight)
    assert traffic.try_reserve(QueueKey(0, 0, 0, 1), 1.0, 1)
    assert not traffic.try_reserve(QueueKey(1, 0, 0, 2), 1.0, 1)
    now[0] += ROUND_TIMEOUT / 2
    assert traffic.try_reserve(QueueKey(0, 0, 0, 1), 1.0, 1), (
        "this request must be allowed; it restarts the time"
    )
    now[0] += 0.9 * ROUND_TIMEOUT
    assert not traffic.try_reserve(QueueKey(1, 0, 0, 2), 1.0, 1)
    now[0] += 0.2 * ROUND_TIMEOUT
    assert traffic.try_reserve(QueueKey(1, 0, 0, 2), 1.0, 1)
    assert not traffic.try_reserve(QueueKey(1, 0, 0, 2), 1.0, 1), (
        "only one message from each peer is allowed"
    )
    traffic.end_reservation(QueueKey(1, 0, 0, 2), 1, 0.0)
    traffic.end_reservation(QueueKey(0, 0, 0, 1), 1, 0.0)
    assert not traffic.try_reserve(QueueKey(1, 0, 0, 2), 1.0, 1), (
        "the older flight receives again, so the newer one must wait"
    )


def test_every_peer_has_a_part_of_the_link_and_a_silent_peer_delays_no_other() -> None:
    wire, traffic = ScriptedWire(), Traffic(40)
    few = [Message(2, tag, data(5)) for tag in range(4)]
    many = [Message(1, tag, data(5)) for tag in range(10, 22)]
    exchange = exchange_of(wire, 0, 0, [*few, *many], asking=traffic)
    assert sorted(asked(wire)) == [0, 1, *range(10, 16)], (
        "peers must share the limit by their bytes"
    )
    for tag in range(10, 16):
        wire.complete("receive", 1, tag)
        exchange.poll()
    assert sorted(asked(wire)) == [0, 1, *range(10, 22)]


def test_a_slow_link_moves_the_messages_of_all_peers_in_proportion() -> None:
    """So that the transfers with all peers end together."""
    wire, traffic = ScriptedWire(), Traffic(5, adapts=True)
    few = [Message(2, tag, data(5)) for tag in range(4)]
    many = [Message(1, tag, data(5)) for tag in range(10, 22)]
    exchange_of(wire, 0, 0, [*few, *many], asking=traffic)
    assert sorted(asked(wire)) == [0, 10, 11, 12]


@pytest.mark.parametrize(
    ("peers", "pieces", "size"), [([1], 4, 1 << 18), ([1, 2], 2, 1 << 18), ([1, 1, 1, 2], 4, EAGER)]
)
def test_only_uneven_parts_get_small_pieces_from_the_first_cell_on(peers, pieces, size):
    wire, first = ScriptedWire(), Message(1, 7, data(16 * size))
    Exchange(wire, 0, 0, peers, asking=Traffic(1 << 20, 1 << 18, adapts=True)).receive([first])
    assert (asked(wire), first.started) == ([7] * pieces, pieces * size)


@pytest.mark.parametrize(
    ("peers", "round_trip", "pieces"), [(1, 0, 8), (2, 0, 8), (4, 0, 8), (8, 0, 16), (4, 0.01, 32)]
)
def test_equal_peers_divide_the_pieces_of_a_fast_links_window(peers, round_trip, pieces):
    traffic = Traffic(1 << 20, 1 << 18, adapts=True)
    traffic.link.rate, traffic.link.round_trip = 1.28e9, round_trip
    window = traffic.link.window
    assert traffic.piece_size(window, 1 / peers) == pytest.approx(window / pieces, rel=0.07)


@pytest.mark.parametrize(
    ("rate", "round_trip", "pieces"), [(60e6, 0, 1), (10e6, 0, 6), (60e6, 0.002, 4)]
)
def test_an_all_to_all_cuts_a_chunk_by_the_links_rate_however_many_messages_peers_have(
    rate, round_trip, pieces
):
    traffic = Traffic(1 << 20, 1 << 18, adapts=True)
    traffic.link.rate, traffic.link.round_trip = rate, round_trip
    flows = Flows((0, 0), [*range(1, 8), 1, 1, 2], traffic, all_to_all=True)
    chunk, started = Message(1, 7, data(1 << 20)), []
    flows.register(chunk)
    flows.enqueue(chunk)
    flows.start_pieces(started.append)
    assert started[0].data.nbytes == pytest.approx(chunk.data.nbytes / pieces, abs=1)


@pytest.mark.parametrize(
    ("rate", "nbytes", "adapts", "expected"),
    [
        (100e6, 1 << 26, True, False),
        (100e6, 1 << 30, True, True),
        (1e6, 1 << 10, True, True),
        (0.0, 0, True, True),
        (100e6, 1 << 26, False, True),
    ],
    ids=["fast", "a long stage", "slow", "not measured", "the user's limit"],
)
def test_only_a_short_stage_on_a_fast_link_needs_no_pacing(rate, nbytes, adapts, expected):
    traffic = Traffic(1 << 20, 1 << 18, adapts=adapts)
    traffic.link.rate = rate
    assert traffic.needs_pacing(nbytes) == expected


@pytest.mark.parametrize("seed", range(8))
def test_each_receiver_decides_alone_whether_one_request_serves_a_whole_stage(seed):
    draw, board, ranks = stdlib_random.Random(seed), Switchboard(3), range(3)
    sizes, requests = (5, 3 * EAGER, 700, EAGER), Counter()

    class CountingWire(MemoryWire):
        def send(self, peer, tag, values):
            requests[self.rank] += tag == REQUEST
            return super().send(peer, tag, values)

    ends, additions, received, traffics = [], [], [], []
    for rank in ranks:
        keys = [(peer, chunk) for peer in ranks if peer != rank for chunk in range(len(sizes))]
        peers = [peer for peer, _ in keys]
        traffics += [Traffic(EAGER, EAGER), Traffic(EAGER, EAGER)]
        how = {"asking": traffics[-2], "sending": traffics[-1], "paced": rank == 2}
        ends.append(Exchange(CountingWire(rank, board), 0, 0, peers, peers, **how))
        for peer, chunk in keys:
            tag, size = tag_of("data", 0, 0, chunk), sizes[chunk]
            received.append((Message(peer, tag, data(size)), 1 + 10 * peer + chunk))
            additions.append((ends[-1].receive, received[-1][0]))
            additions.append((ends[-1].send, Message(peer, tag, data(size, 1 + 10 * rank + chunk))))
    draw.shuffle(additions)
    for add, message in additions:
        add([message])
        draw.choice(ends).poll()
    finish(ends, seed)
    assert all((message.data == value).all() for message, value in received)
    assert requests[0] == requests[1] == 2 < requests[2]
    assert [traffic.in_flight for traffic in traffics] == [0] * 6


def test_a_peer_with_a_tiny_share_does_not_lift_the_window() -> None:
    wire, traffic = ScriptedWire(), Traffic(1 << 20, 1 << 18, adapts=True)
    exchange_of(wire, 0, 0, [Message(1, 7, data(1 << 23)), Message(2, 8, data(8))], asking=traffic)
    assert EAGER < traffic.in_flight <= MAX_PIECES * EAGER


def test_a_parcel_is_never_cut() -> None:
    board, values = Switchboard(3), np.arange(2 * EAGER).astype(np.uint8).reshape(2, -1)
    comes = [Message(peer, tag, data(EAGER)) for peer in (1, 2) for tag in range(peer)]
    ends = [exchange_of(board.wire(0), 0, 0, comes, asking=Traffic(1 << 20, 1 << 18, adapts=True))]
    for peer in (1, 2):
        goes = [Message(0, tag, row) for tag, row in enumerate(values[:peer])]
        ends.append(exchange_of(board.wire(peer), 0, 0, [], goes))
    for end in 50 * ends:
        end.poll()
    assert all(end.done for end in ends)
    assert all(np.array_equal(one.data, values[one.tag]) for one in comes)


def test_one_message_from_every_peer_is_always_allowed() -> None:
    wire, traffic = ScriptedWire(), Traffic(5)
    exchange_of(wire, 0, 0, [Message(1, 8, data(100)), Message(1, 9, data(4))], asking=traffic)
    assert asked(wire) == [8]
    exchange_of(wire, 0, 1, [Message(2, 9, data(100)), Message(3, 9, data(4))], asking=Traffic(5))
    assert asked(wire) == [8, 9, 9]


def test_sends_follow_the_same_rule_as_receives() -> None:
    wire, traffic = ScriptedWire(), Traffic(6)
    exchanges = []
    for flight in range(2):
        goes = [Message(1 + flight, tag, data(2)) for tag in range(8)]
        exchanges.append(exchange_of(wire, flight, 0, [], goes, sending=traffic))
    for tag in range(8):
        for flight, exchange in enumerate(exchanges):
            wire.peer_requests(1 + flight, tag, flight)
            exchange.poll()
    assert wire.data_sent() == [(1, 0), (1, 1), (1, 2)]
    assert [what for what, _ in exchanges[1].outstanding()] == ["send"] * 8
    for tag in range(8):
        wire.complete("send", 1, tag)
        exchanges[0].poll()
    exchanges[1].poll()
    assert wire.data_sent()[8:] == [(2, 0), (2, 1), (2, 2)]


def test_a_newer_exchange_fills_the_link_behind_the_last_messages_of_the_older_one() -> None:
    wire, traffic = ScriptedWire(), Traffic(18)
    exchange_of(wire, 3, 0, [Message(1, 10, data(6))], asking=traffic)
    exchange_of(wire, 4, 0, [Message(2, tag, data(6)) for tag in range(20, 30)], asking=traffic)
    assert asked(wire) == [10, 20, 21]


class ModelledLink:
    """A queue of some rate, over which one peer's cells of 4 MiB are requested without end.

    The round before had the same peer.
    """

    def __init__(self, latency: float, peer: int = 1) -> None:
        self.now, self.free, self.latency = 0.0, 0.0, latency
        self.traffic = Traffic(1 << 20, 1 << 18, adapts=True, clock=lambda: self.now)
        self.traffic.link.round_trip = latency
        self.traffic.link.note_sender(0, peer)
        self.queue = QueueKey(1, 0, 0, peer)
        self.traffic.add_waiting_stage(self.queue.flight)
        self.coming: deque[tuple[float, QueueKey, int, float, int]] = deque()

    def start_round(self, peer: int) -> None:
        self.traffic.remove_waiting_stage(self.queue.flight)
        self.queue = QueueKey(self.queue.flight + 1, 0, 0, peer)
        self.traffic.add_waiting_stage(self.queue.flight)

    def run(self, rate: float, seconds: float) -> tuple[float, float, int]:
        """The part of the rate that was used, and the last piece's time in the queue and size."""
        begin, moved = self.now, 0
        while self.now < begin + seconds:
            while self.traffic.try_reserve(
                self.queue, 1.0, size := self.traffic.piece_size(1 << 22, 1.0)
            ):
                self.free = max(self.free, self.now + self.latency) + size / rate
                self.coming.append((self.free, self.queue, size, self.now, self.traffic.in_flight))
            self.now, queue, size, since, queued = self.coming.popleft()
            self.traffic.end_reservation(queue, size, since, queued)
            moved += size
        return moved / rate / (self.now - begin), self.now - since - self.latency, size


@pytest.mark.extended
@pytest.mark.parametrize("latency", [1e-4, 0.1])
def test_a_link_is_kept_busy_with_a_short_queue_also_when_its_rate_changes(latency: float) -> None:
    link, sizes = ModelledLink(latency), []
    for rate in (25e6, 1.25e9, 25e6):
        link.run(rate, 30.0 + 900 * latency)
        used, queued, size = link.run(rate, 2.0)
        assert used > 0.98
        assert queued < 2 * QUEUE_TIME + WINDOW_ROUND_TRIPS * latency
        sizes.append(size)
    assert max(sizes[0], sizes[2]) < 25e6 * (WINDOW_ROUND_TRIPS * latency + QUEUE_TIME) / 4
    assert sizes[1] == 1 << 22


@pytest.mark.extended
@pytest.mark.parametrize("rate", [25e6, 125e6])
@pytest.mark.parametrize(
    ("before", "after"), [(1e-4, 0.02), (1e-4, 0.07), (1e-4, 0.2), (0.01, 0.1), (0.2, 0.01)]
)
def test_a_link_is_kept_busy_when_its_latency_changes(rate, before, after) -> None:
    link = ModelledLink(before)
    link.run(rate, 10.0)
    link.latency = after
    link.run(rate, 1.0 + SLOW_WINDOWS * after)
    assert link.run(rate, 5.0)[0] > 0.8
    assert link.run(rate, 120.0)[0] > 0.9


@pytest.mark.parametrize("rate", [6e6, 25e6])
def test_a_congested_link_gets_eager_pieces_and_a_short_queue(rate) -> None:
    link = ModelledLink(1e-4)
    link.run(rate, 10.0)
    used, queued, size = link.run(rate, 2.0)
    assert used > 0.98
    assert queued < 2.5 * SHORT_QUEUE_TIME
    assert size <= EAGER


@pytest.mark.parametrize(
    ("peers", "congested"),
    [
        ([1, 1, 1, 1], [True] * 4),
        ([2, 1, 2, 1], [False] * 4),
        ([2, 3, 4, 5], [False] * 4),
        ([1, 2, 2, 1], [True, False, True, False]),
    ],
)
def test_a_link_is_congested_only_with_the_peers_of_the_round_before(peers, congested) -> None:
    link = ModelledLink(1e-4)
    link.run(6e6, 3.0)
    for peer, expected in zip(peers, congested, strict=True):
        link.start_round(peer)
        link.run(6e6, 2 * QUEUE_TIME)  # The last pieces of the round before arrive.
        for _ in range(10):
            used, queued, _ = link.run(6e6, 0.1)
            assert link.traffic.link.congested == expected
        assert used > 0.98
        assert (queued < 2.5 * SHORT_QUEUE_TIME) == expected


def test_a_link_that_has_become_too_fast_for_whole_samples_loses_its_short_queue() -> None:
    link = ModelledLink(1e-4)
    link.run(6e6, 3.0)
    estimate, size = link.traffic.link, 1 << 22
    assert estimate.short_queue
    for second in range(4, 8):
        estimate.begin_sample(second)
        estimate.note_arrival(size, second, second + size / 125e6, queued=size, last=True)
    assert not estimate.short_queue
    assert estimate.rate == pytest.approx(125e6)


@pytest.mark.extended
@pytest.mark.parametrize("latency", [0.005, 0.01, 0.015, 0.02, 0.04])
def test_a_short_queue_does_not_starve_a_link_whose_latency_rises_a_little(latency) -> None:
    link = ModelledLink(1e-4)
    link.run(6e6, 10.0)
    link.latency = latency
    link.run(6e6, 3.0)
    assert link.run(6e6, 120.0)[0] > 0.8


@pytest.mark.parametrize("obstacle", ["a peer's long queue", "rare polls"])
def test_a_congested_link_keeps_the_usual_queue_where_a_short_one_would_starve(obstacle) -> None:
    link = ModelledLink(1e-4)
    link.run(6e6, 10.0)
    estimate = link.traffic.link
    while link.now < 12.0:
        if obstacle == "rare polls":
            estimate.note_poll(link.now)
        else:
            estimate.note_request(link.now, congested=False)
        _, queued, size = link.run(6e6, 1e-9)
    assert QUEUE_TIME / 2 < queued < 2 * QUEUE_TIME
    assert EAGER < size <= link.traffic.max_fused_bytes == MIN_PIECE_BYTES
    link.run(6e6, 1.0)
    assert estimate.short_queue


@pytest.mark.parametrize(("rates", "short"), [((6e6, 6e6), True), ((6e6, 125e6), False)])
def test_requests_tell_a_peer_whether_the_link_is_congested(rates, short) -> None:
    board, links = Switchboard(2), [ModelledLink(1e-4, peer) for peer in (1, 0)]
    exchanges = []
    for rank, (link, rate) in enumerate(zip(links, rates, strict=True)):
        link.run(rate, 10.0)
        comes, goes = Message(1 - rank, 8, data(8)), Message(1 - rank, 8, data(8))
        exchanges.append(exchange_of(board.wire(rank), 2, 0, [comes], [goes], asking=link.traffic))
    for link in links:
        link.now += 2 * ROUND_TIMEOUT  # The endless flight before it is late.
        link.traffic.link.begin_sample(link.now, idle=False)
    for exchange in 10 * exchanges:
        exchange.poll()
    assert all(exchange.done for exchange in exchanges)
    assert [link.traffic.link.short_queue for link in links] == [short, short]


def test_a_rise_of_the_latency_is_limited_and_fades_on_a_long_link() -> None:
    link = ModelledLink(0.01)
    link.run(25e6, 5.0)
    link.latency = 0.8
    link.run(25e6, 20.0)
    assert 0.2 < link.traffic.link.latency <= 0.5
    link.latency = 0.01
    link.run(25e6, 200.0)
    assert link.traffic.link.latency == 0.01


def test_a_straggler_is_not_taken_for_latency() -> None:
    link = ModelledLink(1e-4)
    for _ in range(5):
        link.run(25e6, 2.0)
        link.free += 0.4
    link.run(25e6, 1.0)
    assert link.traffic.link.latency == 1e-4


@pytest.mark.parametrize(("rate", "shared", "seconds"), [(25e6, 10e6, 0.4), (6e6, 3e6, 1.0)])
def test_a_sender_that_serves_another_receiver_for_a_while_is_not_taken_for_latency(
    rate, shared, seconds
) -> None:
    link = ModelledLink(1e-4)
    for _ in range(5):
        link.run(rate, 2.0)
        link.run(shared, seconds)
        assert link.traffic.link.latency == 1e-4


def test_a_request_that_is_answered_at_once_ends_a_rise_of_the_latency() -> None:
    link = ModelledLink(1e-4)
    link.run(25e6, 2.0)
    link.latency = 0.2
    link.run(25e6, 3.0 + SLOW_WINDOWS * link.latency)
    estimate, size = link.traffic.link, 1 << 22
    assert estimate.latency > 0.05
    # The time of a large piece's own bytes is no latency.
    estimate.note_arrival(size, link.now, link.now + size / 25e6, queued=size, last=False)
    assert estimate.latency == pytest.approx(1e-4, abs=1e-3)


def test_a_message_travels_in_the_pieces_that_its_receiver_chooses() -> None:
    board, record, values = Switchboard(2, slowest=3), Recorder(), np.arange(100, dtype=np.uint8)
    comes = Message(0, 8, data(100))
    receiving = exchange_of(board.wire(1), 0, 0, [comes], asking=Traffic(60, 30))
    sending = exchange_of(board.wire(0), 0, 0, [], [Message(1, 8, values)], record=record)
    reported = []
    for _ in range(100):
        reported += [what for exchange in (receiving, sending) for what, _ in exchange.poll()]
        assert ("receive" in reported) == np.array_equal(comes.data, values)
    assert sorted(reported) == ["receive", "send"]
    assert [e.nbytes for e in record.events if e.what == "sent"] == [25] * 4
    assert board.idle()


@pytest.mark.parametrize(
    ("sizes", "transfers"),
    [
        ([8] * (MAX_FUSED_PARTS + 2), [8 * MAX_FUSED_PARTS, 16]),
        ([8, MAX_FUSED_PART_BYTES + 1, 16], [24, MAX_FUSED_PART_BYTES + 1]),
        ([MAX_FUSED_PART_BYTES, MAX_FUSED_PART_BYTES, 8], [2 * MAX_FUSED_PART_BYTES, 8]),
        (
            [8, 4 * MAX_FUSED_PART_BYTES, 8],
            [16, 2 * MAX_FUSED_PART_BYTES, 2 * MAX_FUSED_PART_BYTES],
        ),
    ],
)
def test_small_messages_travel_as_one_when_all_are_ready(sizes, transfers) -> None:
    board, record = Switchboard(2), Recorder()
    comes = [Message(0, 100 + i, data(size)) for i, size in enumerate(sizes)]
    goes = [Message(1, 100 + i, data(size, i + 1)) for i, size in enumerate(sizes)]
    receiving = exchange_of(
        board.wire(1),
        0,
        0,
        comes,
        asking=Traffic(8 * MAX_FUSED_PART_BYTES, 2 * MAX_FUSED_PART_BYTES),
    )
    sending = Exchange(StrictWire(0, board), 0, 0, [], [1] * len(sizes), record=record)
    assert {message for _, message in receiving.outstanding()} == set(comes)
    reported = []
    for message in reversed(goes):
        sending.send([message])
        reported += [m for _ in range(40) for one in (receiving, sending) for _, m in one.poll()]
    assert sorted(reported, key=id) == sorted(comes + goes, key=id)
    assert [m.data.tobytes() for m in comes] == [m.data.tobytes() for m in goes]
    assert sorted(e.nbytes for e in record.events if e.what == "sent") == sorted(transfers)
    assert [receiving.done, sending.done, board.idle()] == [True] * 3


def test_poll_reports_each_message_once_and_done_comes_last() -> None:
    wire = ScriptedWire()
    comes, goes = Message(1, 8, data()), Message(2, 9, data())
    exchange = exchange_of(wire, 0, 0, [comes], [goes])
    wire.peer_requests(2, 9)
    assert exchange.poll() == []
    wire.complete("receive", 1, 8)
    assert exchange.poll() == [("receive", comes)]
    assert exchange.poll() == []
    assert not exchange.done
    wire.complete("send", 2, 9)
    assert exchange.poll() == [("send", goes)]
    assert not exchange.done, "the exchange must wait until its request is sent"
    assert exchange.outstanding() == [], "an unsent request must not be reported"
    wire.complete("send", 1, REQUEST)
    assert exchange.poll() == []
    assert exchange.done


def test_an_empty_exchange_is_done() -> None:
    exchange = exchange_of(ScriptedWire(), 0, 0, [])
    assert exchange.done
    assert exchange.poll() == []
    assert exchange.outstanding() == []


def test_events_and_bytes_are_recorded() -> None:
    board, records = Switchboard(2, slowest=0), [Recorder(), Recorder()]
    exchanges = [
        exchange_of(
            board.wire(me),
            5,
            1,
            [Message(1 - me, 8, data(100 + me), chunk_index=3)],
            [Message(1 - me, 8, data(101 - me), chunk_index=4)],
            record=records[me],
        )
        for me in range(2)
    ]
    finish(exchanges, 0)
    for me, record in enumerate(records):
        assert (record.bytes_sent, record.bytes_received) == (101 - me, 100 + me)
        events = [(e.what, e.cell, e.peer) for e in record.events]
        assert events[0] == ("post", -1, -1)
        assert set(events[1:]) == {
            ("request", 0, 1 - me),
            ("send", 4, 1 - me),
            ("sent", 4, 1 - me),
            ("received", 3, 1 - me),
        }
        assert events.index(("request", 0, 1 - me)) < events.index(("send", 4, 1 - me))
        assert {(e.flight, e.stage) for e in record.events} == {(5, 1)}
        assert [e.time for e in record.events] == sorted(e.time for e in record.events)


def test_a_recorder_keeps_the_last_events_and_counts_all() -> None:
    record = Recorder(capacity=3)
    for flight in range(10):
        record("post", flight, 0)
    assert [e.flight for e in record.events] == [7, 8, 9]
    assert record.count == 10


# Tags ------------------------------------------------------------------------------------------


def test_messages_in_flight_at_the_same_time_have_different_tags() -> None:
    slots = range(SLOTS)
    tags = {
        tag_of(kind, flight, stage, cell, slot)
        for kind, flight, stage, cell, slot in product(
            KINDS, range(SEQUENCES // 2), range(2), range(3), slots
        )
    }
    assert len(tags) == len(KINDS) * SEQUENCES * 3 * SLOTS
    assert tag_of("data", 3, 1, 2, 1) == tag_of("data", 3 + SEQUENCES // 2, 1, 2, 1)
    assert chunk_index_of(tag_of("note", 7, 1, 1234, 3)) == 1234
    assert tag_of("gather", SEQUENCES, 1, 2**22, SLOTS - 1) < 2**31


def test_the_tags_of_ucx_are_enough_for_a_model_of_64_gib() -> None:
    cells = 2**36 // EngineOptions().largest
    assert max(tag_of(kind, 7, 1, cells, SLOTS - 1) for kind in KINDS) < 2**23


# Delivery --------------------------------------------------------------------------------------


class TwoStages:
    """Every rank sends to all others in two stages, and begins the second one as soon as it can."""

    def __init__(self, ranks: int, seed: int) -> None:
        self.board = Switchboard(ranks, seed=seed, slowest=seed % 12)
        self.draw = stdlib_random.Random(seed)
        self.limit = self.draw.choice([None, 1, 9])
        self.pairs = [(a, b) for a, b in product(range(ranks), repeat=2) if a != b]
        self.stage = [0] * ranks
        self.inbox: dict[tuple[int, int, int, int], Bytes] = {}
        self.exchanges = [self.begin(rank) for rank in range(ranks)]

    @staticmethod
    def value(source: int, target: int, cell: int, stage: int) -> int:
        return 1 + source + 5 * target + 25 * cell + 100 * stage

    def begin(self, me: int) -> Exchange:
        at, receives, sends = self.stage[me], [], []
        for (a, b), cell in product(self.pairs, range(2)):
            tag, size = tag_of("data", 0, at, cell), 1 + a + 2 * b + 4 * cell
            if b == me:
                self.inbox[a, b, cell, at] = data(size)
                receives.append(Message(a, tag, self.inbox[a, b, cell, at]))
            if a == me:
                sends.append(Message(b, tag, data(size, self.value(a, b, cell, at))))
        self.draw.shuffle(sends)
        wire = StrictWire(me, self.board)
        piece = self.draw.choice([None, 2, 5])
        limits = {"asking": Traffic(self.limit, piece), "sending": Traffic(self.limit)}
        return exchange_of(wire, 0, at, receives, sends, **limits)

    def run(self) -> None:
        for _ in range(10_000):
            going = [me for me, stage in enumerate(self.stage) if stage < 2]
            if not going:
                return
            me = self.draw.choice(going)
            self.exchanges[me].poll()
            if self.exchanges[me].done:
                self.stage[me] += 1
                if self.stage[me] < 2:
                    self.exchanges[me] = self.begin(me)
        raise AssertionError([exchange.outstanding() for exchange in self.exchanges])


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_every_byte_arrives_in_every_order_of_delivery(ranks: int) -> None:
    for seed in range(repeats(1500)):
        both = TwoStages(ranks, seed)
        both.run()
        assert both.board.idle()
        assert len(both.inbox) == len(both.pairs) * 4
        assert all((got == both.value(*at)).all() for at, got in both.inbox.items()), seed


def test_the_wire_reads_the_senders_buffer_only_on_delivery() -> None:
    """So a test fails if the sender changes its buffer before the data has arrived."""
    board = Switchboard(2, slowest=0)
    sending, receiving = data(4, 1), data(4)
    goes = board.wire(0).send(1, 0, sending)
    assert board.wire(0).test([goes]) == []
    sending[...] = 2
    comes = board.wire(1).receive(0, 0, receiving)
    assert board.wire(1).test([comes]) == [0]
    assert board.wire(0).test([goes]) == [0]
    assert (receiving == 2).all()


def test_messages_of_one_tag_keep_their_order() -> None:
    for seed in range(200):
        board = Switchboard(2, seed=seed, slowest=9)
        sender, receiver = board.wire(0), board.wire(1)
        boxes = [data(1) for _ in range(5)]
        for i in range(5):
            sender.send(1, 3, data(1, i))
        handles: list[Any] = [receiver.receive(0, 3, box) for box in boxes]
        for _ in range(100):
            receiver.test(handles)
        assert [int(box[0]) for box in boxes] == list(range(5))
        assert board.idle()


def test_seeds_decide_the_order_of_delivery() -> None:
    def order(seed: int) -> list[int]:
        board = Switchboard(2, seed=seed, slowest=6)
        handles: list[Any] = [board.wire(1).receive(0, tag, data(1)) for tag in range(6)]
        for tag in range(6):
            board.wire(0).send(1, tag, data(1))
        arrived: list[int] = []
        while len(arrived) < 6:
            arrived += [i for i in board.wire(1).test(handles) if i not in arrived]
        return arrived

    assert order(1) == order(1)
    assert len({tuple(order(seed)) for seed in range(50)}) > 20


def test_different_lengths_are_named() -> None:
    board = Switchboard(2, slowest=0)
    receiving = exchange_of(board.wire(1), 0, 0, [Message(0, 8, data(100))])
    sending = exchange_of(board.wire(0), 0, 0, [], [Message(1, 8, data(99))])
    with pytest.raises(
        PeerLostError, match=r"rank 1 expected 100 bytes from rank 0 \(tag 8\) and got 99"
    ):
        finish([receiving, sending], 0)


# Threads ---------------------------------------------------------------------------------------


def poll_elsewhere(exchange: Exchange) -> BaseException | None:
    """Poll in another thread; returns the error that is raised there, or None."""
    raised: list[BaseException] = []

    def poll() -> None:
        try:
            exchange.poll()
        except AssertionError as error:
            raised.append(error)

    thread = threading.Thread(target=poll)
    thread.start()
    thread.join(10)
    return raised[0] if raised else None


def test_a_second_thread_may_not_poll_at_the_same_time(monkeypatch: pytest.MonkeyPatch) -> None:
    wire, errors = ScriptedWire(), []
    exchange = exchange_of(wire, 0, 0, [Message(1, 8, data())])
    monkeypatch.setattr(wire, "test", lambda _: errors.append(poll_elsewhere(exchange)) or [])
    exchange.poll()
    assert [str(error) for error in errors] == ["two threads poll one exchange at the same time"]


def test_threads_may_take_turns() -> None:
    """On a GPU the hooks of backward poll on one thread, and the step on another."""
    exchange = exchange_of(ScriptedWire(), 0, 0, [Message(1, 8, data())])
    for _ in range(2):
        exchange.poll()
        assert poll_elsewhere(exchange) is None


def test_a_thread_that_only_posts_does_not_own_the_exchange() -> None:
    """The main thread posts messages, and another thread is the first that polls."""
    exchange = exchange_of(ScriptedWire(), 0, 0, [Message(1, 8, data())], [Message(1, 8, data())])
    assert poll_elsewhere(exchange) is None


def test_all_subsets_of_completed_transfers_are_reported() -> None:
    """Any set of transfers may end at the same time, and the right messages are reported."""
    for count in range(5):
        for together in combinations(range(4), count):
            wire = ScriptedWire()
            messages = [Message(1, tag, data()) for tag in range(4)]
            exchange = exchange_of(wire, 0, 0, messages, gated=False)
            for tag in together:
                wire.complete("receive", 1, tag)
            assert [m.tag for _, m in exchange.poll()] == list(together)
            left = [m.tag for _, m in exchange.outstanding()]
            assert left == [tag for tag in range(4) if tag not in together]


def test_ranks_in_different_stages_get_an_error() -> None:
    """One rank computes a mean while the other mixes. Their messages have equal tags and sizes."""
    board = Switchboard(2, seed=1)
    data = np.arange(8, dtype=np.uint8)
    exchanges = []
    for me, purpose in enumerate([(20, "mix"), (20, "mean")]):
        exchange = Exchange(board.wire(me), 3, 0, [1 - me], [1 - me], purpose=purpose)
        exchange.receive([Message(1 - me, 64, data.copy())])
        exchange.send([Message(1 - me, 64, data.copy())])
        exchanges.append(exchange)
    with pytest.raises(
        PlanError, match=r"rank 0 is in round 20 \(mix\), and rank 1 in round 20 of"
    ):
        for _ in range(100):
            exchanges[0].poll()


@pytest.mark.parametrize(("peers", "ordered", "requests"), [(1, 0, 5), (1, 1, 5), (2, 1, 2)])
def test_only_an_order_among_several_peers_gets_a_shallow_queue(peers, ordered, requests) -> None:
    traffic = Traffic(1 << 20, 1 << 18, adapts=True)
    traffic.link.rate = 5.5 * (1 << 18) / QUEUE_TIME
    messages = [Message(1 + tag % peers, tag, data(1 << 18)) for tag in range(40)]
    wire, sources = Switchboard(3).wire(0), [message.peer for message in messages]
    Exchange(wire, 0, 0, sources, order_timeout=float(ordered), asking=traffic).receive(messages)
    assert traffic.in_flight >> 18 == requests
