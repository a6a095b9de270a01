"""The emulated link beneath the sockets slows down all that goes to other nodes, and no more."""

from __future__ import annotations

import socket
import time
from contextlib import closing

import numpy as np
import pytest
from launch import SLOWER
from machines import Machines, warm_python
from test_reconnecting import pair, stack, until  # noqa: F401

from gossip_hvd.anywhere.sockets.emulation import EmulatedUplink
from gossip_hvd.anywhere.sockets.links import Links, SocketPost
from gossip_hvd.anywhere.sockets.streams import HEARTBEATS

# ruff: noqa: F811 - the fixture is imported


def test_data_take_their_time_and_heartbeats_overtake_them_also_after_a_reset(stack) -> None:
    ranks, relay = pair(stack)
    ranks[0].emulate(EmulatedUplink(16e6, 0.2, near=(0, 7)))  # 1 MB/s for each of two ranks
    assert ranks[0].round_trip >= 0.2
    first = ranks[0]._peers[1].connections[0]
    relay.break_all()
    until(ranks, lambda: ranks[0]._peers[1].connections.get(0) not in (None, first))
    until(ranks, lambda: len(ranks[0].streams(1)) == 9)
    data = np.random.default_rng(0).integers(0, 256, 600_000, np.uint8)
    buffer, began = np.zeros_like(data), time.monotonic()
    large = ranks[1].receive(4, 0, 0, buffer)
    heartbeat = ranks[1].receive(HEARTBEATS, 0, 0, np.zeros(8, np.uint8))
    ranks[0].send(4, 1, 0, data)
    ranks[0].send(HEARTBEATS, 1, 0, np.ones(8, np.uint8))
    until(ranks[1:], lambda: heartbeat.done)  # Although its sender does not poll.
    assert time.monotonic() - began >= 0.1
    assert not large.done
    until(ranks, lambda: large.done)
    assert 0.7 <= time.monotonic() - began < 10 * SLOWER
    assert np.array_equal(buffer, data)


def test_the_ranks_of_a_node_keep_their_speed_and_the_last_message_is_delivered(stack) -> None:
    (ours, near), (also_ours, far) = socket.socketpair(), socket.socketpair()
    others = [
        stack.enter_context(closing(Links(rank, {0: end}))) for rank, end in ((1, near), (2, far))
    ]
    with closing(Links(0, {1: ours, 2: also_ours}, 30 * SLOWER)) as links:
        links.emulate(EmulatedUplink(1e6, 0.4, near=(0, 1)))
        began = time.monotonic()
        for peer in (1, 2):
            SocketPost(links, 4).send(peer, b"last")
        assert SocketPost(others[0], 4).receive() == (0, b"last")
    assert time.monotonic() - began >= 0.2
    assert SocketPost(others[1], 4).receive() == (0, b"last")


PROGRAM = """
import time, torch
from gossip_hvd.job import session
from gossip_hvd.torch import ddp
model = torch.nn.Linear(250, 100)  # 100 kB
optimizer = torch.optim.SGD(model.parameters(), 0.1)
gossip = ddp.attach(model, optimizer)
began = time.monotonic()
for _ in range(4):
    optimizer.zero_grad()
    model(torch.randn(2, 250)).sum().backward()
    optimizer.step()
trained = time.monotonic()
for _ in range(6):
    session.current().world.barrier("a test")
print("seconds", trained - began, time.monotonic() - trained)
gossip.average_parameters()
print("model", model.weight.sum().item())
"""


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize("on_node_loss", ["continue", "abort"])
def test_machines_that_meet_rehearse_their_link(tmp_path, on_node_loss) -> None:
    pytest.importorskip("torch")
    pytest.importorskip("cryptography")
    with Machines(tmp_path, EMULATE_LINK="2mbit,100ms", ON_NODE_LOSS=on_node_loss) as machines:
        both = [machines.start(name, *warm_python(), "-c", PROGRAM) for name in "ab"]
        assert both[0].ends().lines("model") == both[1].ends().lines("model") != []
        for one in both:
            assert one.text.count("EMULATED link of 2 Mbit/s and 100 ms") == 1
            steps, collectives = map(float, one.lines("seconds")[0].split()[1:])
            assert steps >= 2 * 0.4  # A model takes 0.4 s, and the peer may have begun earlier.
            assert collectives >= 4 * 0.05
