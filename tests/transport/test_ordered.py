"""During backward a link carries one segment at a time, unless a peer is late."""

import numpy as np

from gossip_hvd.transport.flows import Message, as_one
from gossip_hvd.transport.ordered import (
    RECEIVER_TIMEOUT,
    SENDER_TIMEOUT,
    OrderedRequests,
    OrderedSends,
)
from gossip_hvd.transport.traffic import Traffic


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
    flows = OrderedRequests((0, 0), peers, traffic)
    for message in messages_of(flows, peers):
        flows.add(message)
    return flows, traffic, clock


def test_requests_keep_their_order_and_share_one_window():
    flows, traffic, clock = requests([2, 1, 2, 3])
    tags, flying = [], released(flows)
    while flying:
        assert traffic.in_flight <= 20
        clock.now += RECEIVER_TIMEOUT / 2
        flows.over(piece := flying.pop(0))
        tags.append(piece.message.tag)
        flying += released(flows)
    assert tags == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3, 3]
    assert (flows.left, traffic.in_flight) == (0, 0)


def test_a_straggler_does_not_keep_a_receiver_from_its_other_peers():
    flows, traffic, clock = requests([1, 2, 3])
    late = released(flows)
    assert not released(flows)
    clock.now += 1.1 * RECEIVER_TIMEOUT
    while pieces := released(flows):
        for piece in pieces:
            late.append(piece) if piece.message.peer == 1 else flows.over(piece)
    assert flows.left == 1
    for piece in late:
        flows.over(piece)
    assert (flows.left, traffic.in_flight) == (0, 0)


def test_a_sender_serves_the_receiver_first_that_is_behind():
    flows = OrderedSends((0, 0), [1, 2, 3, 3], clock := Clock())
    older, newer, *small = messages_of(flows, [1, 2, 3, 3])
    flows.allow(newer, 10)
    assert [piece.message for piece in released(flows)] == [newer]
    flows.allow(older, 10)
    assert [piece.message for piece in released(flows)] == [older]
    flows.allow(newer, 20)
    assert not released(flows)
    clock.now += 1.1 * SENDER_TIMEOUT
    assert [piece.message for piece in released(flows)] == [newer]
    flows.allow(fused := as_one(small), 60)
    assert not released(flows)
    flows.allow(older, 30)
    flows.allow(newer, 30)
    assert {piece.message for piece in released(flows)} == {older, newer, fused}
