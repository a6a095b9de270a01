"""Flow control where the ranks of a site share an uplink, and their siblings are near."""

from __future__ import annotations

import socket

import numpy as np
import pytest

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.transport import EAGER
from gossip_hvd.transport.estimator import ASSUMED_RATE, LinkEstimator
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.mpi.paths import near_sockets

ROUND_TRIP = 0.04


class Unanswered:
    """A wire with latency whose peers have not requested anything yet."""

    rank, round_trip, fragment = 0, ROUND_TRIP, EAGER

    def __init__(self):
        self.sent = 0

    def send(self, peer, tag, data):
        self.sent += data.nbytes

    def receive(self, peer, tag, data):
        pass

    def test(self, handles):
        return []


@pytest.mark.parametrize("ranks", [1, 4, 8])
def test_the_ranks_of_a_site_together_send_one_bandwidth_delay_product_unrequested(ranks):
    wire, options = Unanswered(), EngineOptions()
    traffic = {"asking": options.traffic(), "sending": options.traffic()}
    traffic["sending"].use_estimator_of(traffic["asking"])
    exchange = Exchange(wire, 1, 0, destinations=[9], sharers=ranks, **traffic)
    exchange.send([Message(9, tag_of("data", 1, 0), np.zeros(1 << 24, np.uint8))])
    exchange.poll()
    assert 0 <= wire.sent - ASSUMED_RATE * ROUND_TRIP / ranks < EAGER


def test_a_measured_rate_is_this_ranks_part_already():
    link = LinkEstimator()
    link.round_trip, link.sharers, link.rate = ROUND_TRIP, 8, ASSUMED_RATE / 2
    assert link.bandwidth_delay == link.rate * ROUND_TRIP


def test_sockets_are_near_by_the_kernels_round_trip():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        both = [client.fileno(), server.fileno()]
        assert near_sockets(both, 1.0) == {client.fileno()}
        assert not near_sockets(both, 0.0)
