"""Send buffers follow the link; sockets of others stay as they are."""

import socket

from gossip_hvd.transport.buffers import FIRST, HELD, SendBuffers
from gossip_hvd.transport.link import QUEUE, Link

OPTION = socket.SOL_SOCKET, socket.SO_SNDBUF


def test_only_our_sockets_follow_the_fastest_measurement():
    buffers, large_model, small_model = SendBuffers(), Link(), Link()
    with socket.socket() as ours, socket.socket() as foreign:
        ours.setsockopt(*OPTION, FIRST)
        foreign.setsockopt(*OPTION, 1 << 16)
        for rate, size in ((1e6, FIRST), (1e8, round(1e8 * HELD)), (1e6, FIRST)):
            large_model.rate = rate
            buffers.fit(large_model)
            buffers.fit(small_model)
            assert ours.getsockopt(*OPTION) == 2 * size
            assert foreign.getsockopt(*OPTION) == 2 << 16


def test_time_in_a_queue_does_not_widen_the_window_to_a_near_peer():
    link = Link()
    link.arrived(400_000, asked=0.0, now=0.4, last=True)
    assert link.window == round(1e6 * (2 * 0.4 + QUEUE))
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as ours,
    ):
        ours.setsockopt(*OPTION, FIRST)
        SendBuffers().fit(link)
    assert 1e6 * QUEUE < link.window < 1e6 * 0.4
