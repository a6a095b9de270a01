"""Send buffers follow the link; sockets of others stay as they are."""

import socket

from gossip_hvd.transport.buffers import FIRST, HELD, SendBuffers
from gossip_hvd.transport.link import Link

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
