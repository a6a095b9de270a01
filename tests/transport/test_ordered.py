"""During backward a link carries one segment at a time, unless a peer is late."""

import socket
from types import SimpleNamespace

import numpy as np
import pytest

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.transport.backlog import Backlog, tcp_sockets, unsent_bytes
from gossip_hvd.transport.estimator import ASSUMED_RATE
from gossip_hvd.transport.exchange import Exchange
from gossip_hvd.transport.flows import REQUEST_TIMEOUT, Flows
from gossip_hvd.transport.messages import Message, fuse
from gossip_hvd.transport.simulated import Switchboard
from gossip_hvd.transport.traffic import ORDER_TIMEOUT, Traffic


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def messages_of(flows, peers):
    made = [Message(peer, tag, np.zeros(30, np.uint8)) for tag, peer in enumerate(peers)]
    for message in made:
        flows.register(message)
    return made


def released(flows):
    flows.start_pieces((pieces := []).append)
    return pieces


def requests(peers):
    traffic = Traffic(20, 10, clock=(clock := Clock()))
    flows = Flows((0, 0), peers, traffic, order_timeout=ORDER_TIMEOUT)
    for message in messages_of(flows, peers):
        flows.enqueue(message)
    return flows, traffic, clock


def test_requests_keep_their_order_and_share_one_window():
    flows, traffic, clock = requests([2, 1, 2, 3])
    tags, flying = [], released(flows)
    while flying:
        assert traffic.in_flight <= 20
        clock.now += ORDER_TIMEOUT / 2
        flows.complete_piece(piece := flying.pop(0))
        tags.append(piece.message.tag)
        flying += released(flows)
    assert tags == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert (flows.unfinished, traffic.in_flight) == (0, 0)


def test_a_straggler_does_not_keep_a_receiver_from_its_other_peers():
    flows, traffic, clock = requests([1, 2, 3])
    late = released(flows)
    assert not released(flows)
    clock.now += 1.1 * ORDER_TIMEOUT
    while pieces := released(flows):
        for piece in pieces:
            late.append(piece) if piece.message.peer == 1 else flows.complete_piece(piece)
    assert flows.unfinished == 1
    while late:
        flows.complete_piece(late.pop(0))
        late += released(flows)
    assert (flows.unfinished, traffic.in_flight) == (0, 0)


def test_behind_a_straggler_the_next_peer_has_the_whole_window():
    flows, _, clock = requests([1, 2, 3])
    assert [piece.message.peer for piece in released(flows)] == [1, 1]
    clock.now += 1.1 * ORDER_TIMEOUT
    assert [piece.message.peer for piece in released(flows)] == [2, 2]


@pytest.mark.parametrize(
    ("rate", "nbytes", "seconds"),
    [
        (0.0, 1_000_000, 0.0),
        (0.0, 2_000_000, ORDER_TIMEOUT),
        (2.5e6, 300_000, 0.0),
        (2.5e6, 1_000_000, 0.061),
        (2.5e6, 100_000_000, ORDER_TIMEOUT),
        (1.25e9, 100_000_000, 0.020),
    ],
)
def test_a_silent_peer_is_waited_for_as_long_as_the_order_can_pay(rate, nbytes, seconds):
    traffic = EngineOptions().traffic()
    traffic.link.rate = rate
    assert traffic.order_timeout(nbytes) == pytest.approx(seconds, rel=0.02)


def test_a_straggler_with_many_small_segments_is_waited_for_once():
    peers, traffic = [1, 2] * 5, Traffic(30, 30, clock=(clock := Clock()))
    flows = Flows((0, 0), peers, traffic, order_timeout=ORDER_TIMEOUT)
    for message in messages_of(flows, peers):
        flows.enqueue(message)
    assert len(released(flows)) == 1
    clock.now += 1.1 * ORDER_TIMEOUT
    while pieces := released(flows):
        for piece in pieces:
            if piece.message.peer == 2:
                flows.complete_piece(piece)
    assert flows.unfinished == 5


@pytest.mark.extended
@pytest.mark.parametrize("fragment", [0, 8])
@pytest.mark.parametrize("seed", range(20))
def test_all_bytes_arrive_if_every_rank_has_another_order(seed, fragment):
    random, board, clock = np.random.default_rng(seed), Switchboard(4, seed=seed), Clock()
    shifts = random.integers(1, 4, 6).tolist()
    values = [random.integers(256, size=(4, n), dtype=np.uint8) for n in random.integers(1, 90, 6)]
    received, ends = [np.zeros_like(one) for one in values], []
    for me in range(4):
        comes, goes = (
            [
                Message((me + sign * shifts[i]) % 4, 1000 + i, data[i][me])
                for i in random.permutation(6).tolist()
            ]
            for sign, data in ((-1, received), (1, values))
        )
        wire = board.wire(me)
        wire.fragment = fragment
        limits = {name: Traffic(32, 16, clock=clock) for name in ("asking", "sending")}
        peers = ([one.peer for one in messages] for messages in (comes, goes))
        ends.append(end := Exchange(wire, 0, 0, *peers, order_timeout=ORDER_TIMEOUT, **limits))
        end.receive(comes)
        end.send(goes)
    while not all(end.done for end in ends):
        clock.now += 1e-3
        assert clock.now < 10
        for end in ends:
            end.poll()
    for shift, sent, got in zip(shifts, values, received, strict=True):
        assert np.array_equal(got, np.roll(sent, shift, axis=0))
    assert board.idle()


def test_a_sender_serves_the_receiver_first_that_is_behind():
    flows = Flows(
        (0, 0), [1, 2, 3, 3], Traffic(clock=(clock := Clock())), order_timeout=ORDER_TIMEOUT
    )
    older, newer, *small = messages_of(flows, [1, 2, 3, 3])
    flows.grant(newer, 10)
    assert [piece.message for piece in released(flows)] == [newer]
    flows.grant(older, 10)
    assert [piece.message for piece in released(flows)] == [older]
    flows.grant(newer, 20)
    assert not released(flows)
    clock.now += 1.1 * REQUEST_TIMEOUT
    assert [piece.message for piece in released(flows)] == [newer]
    flows.grant(fused := fuse(small), 60)
    assert not released(flows)
    flows.grant(older, 30)
    flows.grant(newer, 30)
    assert {piece.message for piece in released(flows)} == {older, newer, fused}


def far_sends(peers, credit=0, rate=0.0):
    wire = SimpleNamespace(unsent=0, backlog=lambda: wire.unsent)
    traffic = Traffic(adapts=True, clock=Clock())
    traffic.link.rate = rate
    if credit:
        traffic.link.round_trip, traffic.link.sharers = 1.0, ASSUMED_RATE / credit
    sends = Flows(
        (0, 0),
        peers,
        traffic,
        10,
        order_timeout=ORDER_TIMEOUT,
        backlog=Backlog(wire, traffic, ORDER_TIMEOUT),
    )
    return sends, messages_of(sends, peers), wire, traffic.clock


def sent_tags(flows):
    return [piece.message.tag for piece in released(flows) + released(flows)]


@pytest.mark.parametrize("peers", [[1, 2, 3], [1, 1, 1]])
@pytest.mark.parametrize(("rate", "enough"), [(0, 192 << 10), (6e6, 192 << 10), (125e6, 2_500_000)])
def test_with_latency_a_sender_lets_its_sockets_drain(peers, rate, enough):
    flows, (first, second, _), wire, clock = far_sends(peers, rate=rate)
    flows.grant(first, 30)
    assert sent_tags(flows) == [0]
    flows.grant(second, 30)
    for wire.unsent in (enough + 3, enough + 2, enough + 1):
        clock.now += 0.9 * ORDER_TIMEOUT
        assert not sent_tags(flows)
    wire.unsent, clock.now = enough, clock.now + 0.01
    assert sent_tags(flows) == [1]


def test_with_latency_a_straggler_stops_a_sender_once_and_until_the_timeout():
    flows, (_, second, third), wire, clock = far_sends([1, 2, 3])
    wire.unsent, clock.now = 1 << 20, 100.0
    flows.grant(second, 30)
    assert not sent_tags(flows)
    clock.now += 1.1 * ORDER_TIMEOUT
    assert sent_tags(flows) == [1]
    wire.unsent, clock.now = 2 << 20, clock.now + 0.01
    flows.grant(third, 30)
    assert sent_tags(flows) == [2]


def test_with_latency_a_sender_keeps_the_order_but_waits_for_no_request():
    flows, (_, second, third), *_ = far_sends([1, 2, 3])
    flows.grant(third, 30)
    flows.grant(second, 30)
    assert sent_tags(flows) == [1, 2]


def test_the_first_messages_have_all_the_credit():
    flows, messages, *_ = far_sends([1, 2, 3], credit=35)
    for message in messages:
        flows.grant_credit(message)
    assert [message.granted for message in messages] == [30, 10, -1]


def test_the_backlog_is_what_a_receiver_has_not_taken():
    before = tcp_sockets()
    with socket.create_server(("127.0.0.1", 0)) as server:
        sender, receiver = socket.create_connection(server.getsockname()), server.accept()[0]
        with sender, receiver:
            ours = tcp_sockets() - before
            assert ours == {sender.fileno(), receiver.fileno()}
            assert unsent_bytes(ours) == 0
            sender.setblocking(False)
            left = sender.send(bytes(64 << 20))
            assert 0 < unsent_bytes(ours) < left
            while left:
                left -= len(receiver.recv(left))
            assert unsent_bytes(ours) == 0
    assert unsent_bytes(ours) == 0
