"""During backward a link carries one segment at a time, unless a peer is late."""

import socket
from types import SimpleNamespace

import numpy as np
import pytest

from gossip_hvd.transport.backlog import tcp_sockets, unsent_bytes
from gossip_hvd.transport.flows import Message, as_one
from gossip_hvd.transport.ordered import (
    BACKLOG,
    ORDER_TIMEOUT,
    REQUEST_TIMEOUT,
    TRIP_PART,
    OrderedRequests,
    RequestPacedSends,
    ordered_flows,
)
from gossip_hvd.transport.traffic import ASSUMED, Link, Traffic


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def messages_of(flows, peers):
    made = [Message(peer, tag, np.zeros(30, np.uint8)) for tag, peer in enumerate(peers)]
    for message in made:
        flows.weigh(message)
    return made


def released(flows):
    flows.release((pieces := []).append)
    return pieces


def requests(peers):
    traffic = Traffic(20, 10, clock=(clock := Clock()))
    flows = OrderedRequests((0, 0), peers, traffic, 0)
    for message in messages_of(flows, peers):
        flows.add(message)
    return flows, traffic, clock


def test_requests_keep_their_order_and_share_one_window():
    flows, traffic, clock = requests([2, 1, 2, 3])
    tags, flying = [], released(flows)
    while flying:
        assert traffic.in_flight <= 20
        clock.now += ORDER_TIMEOUT / 2
        flows.over(piece := flying.pop(0))
        tags.append(piece.message.tag)
        flying += released(flows)
    assert tags == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert (flows.left, traffic.in_flight) == (0, 0)


def test_a_straggler_does_not_keep_a_receiver_from_its_other_peers():
    flows, traffic, clock = requests([1, 2, 3])
    late = released(flows)
    assert not released(flows)
    clock.now += 1.1 * ORDER_TIMEOUT
    while pieces := released(flows):
        for piece in pieces:
            late.append(piece) if piece.message.peer == 1 else flows.over(piece)
    assert flows.left == 1
    for piece in late:
        flows.over(piece)
    assert (flows.left, traffic.in_flight) == (0, 0)


def test_a_sender_serves_the_receiver_first_that_is_behind():
    flows = RequestPacedSends((0, 0), [1, 2, 3, 3], clock := Clock())
    older, newer, *small = messages_of(flows, [1, 2, 3, 3])
    flows.allow(newer, 10)
    assert [piece.message for piece in released(flows)] == [newer]
    flows.allow(older, 10)
    assert [piece.message for piece in released(flows)] == [older]
    flows.allow(newer, 20)
    assert not released(flows)
    clock.now += 1.1 * REQUEST_TIMEOUT
    assert [piece.message for piece in released(flows)] == [newer]
    flows.allow(fused := as_one(small), 60)
    assert not released(flows)
    flows.allow(older, 30)
    flows.allow(newer, 30)
    assert {piece.message for piece in released(flows)} == {older, newer, fused}


def far_sends(peers, requested_first=(), credit=0, round_trip=0.0):
    wire = SimpleNamespace(fragment=10, unsent=0, backlog=lambda: wire.unsent)
    asking = SimpleNamespace(clock=Clock(), credit=credit, link=Link(), begin=lambda turn: None)
    asking.link.round_trip = round_trip
    requests, sends = ordered_flows((0, 0), [9] * len(requested_first), peers, wire, asking)
    for tag in requested_first:
        requests.weigh(Message(9, tag, np.zeros(30, np.uint8)))
    return sends, messages_of(sends, peers), wire, asking.clock


def sent_tags(flows):
    return [piece.message.tag for piece in released(flows) + released(flows)]


@pytest.mark.parametrize(
    ("peers", "round_trip", "enough"),
    [
        ([1, 2, 3], 0.04, BACKLOG),
        ([1, 1, 3], 0.04, TRIP_PART * ASSUMED * 0.04),
        ([1, 1, 1], 0.04, TRIP_PART * ASSUMED * 0.04),
        ([1, 1, 1], 0.004, BACKLOG),
    ],
)
def test_with_latency_a_sender_lets_its_sockets_drain(peers, round_trip, enough):
    flows, (first, second, _), wire, clock = far_sends(peers, round_trip=round_trip)
    flows.allow(first, 30)
    assert sent_tags(flows) == [0]
    flows.allow(second, 30)
    for wire.unsent in (enough + 3, enough + 2, enough + 1):
        clock.now += 0.9 * ORDER_TIMEOUT
        assert not sent_tags(flows)
    wire.unsent, clock.now = enough, clock.now + 0.01
    assert sent_tags(flows) == [1]


@pytest.mark.parametrize("unsent", [0, 2 * BACKLOG])
def test_with_latency_a_straggler_stops_a_sender_until_the_timeout(unsent):
    flows, (_, *others), wire, clock = far_sends([1, 2, 3])
    wire.unsent, clock.now = unsent, 100.0
    for message in others:
        flows.allow(message, 30)
    assert not sent_tags(flows)
    clock.now += 1.1 * ORDER_TIMEOUT
    assert sorted(sent_tags(flows)) == [1, 2]


def test_with_latency_a_sender_keeps_the_order_of_requests_and_not_that_of_gradients():
    flows, messages, *_ = far_sends([1, 2, 3], requested_first=[2, 1, 0])
    for message in reversed(messages):
        flows.allow(message, 30)
        assert sent_tags(flows) == [message.tag]


def test_the_first_messages_have_all_the_credit():
    flows, messages, *_ = far_sends([1, 2, 3], credit=35)
    for message in messages:
        flows.allow_on_credit(message)
    assert [message.allowed for message in messages] == [30, 10, -1]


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
