"""Connections that stay open but carry nothing, dead addresses, and refused socket options."""

from __future__ import annotations

import errno
import socket
import time
from contextlib import closing

import numpy as np
import pytest
from launch import SLOWER
from test_reconnecting import JOB, after, connected, listener, pair, stack, until  # noqa: F401

from gossip_hvd.anywhere.sockets import channel, connect, links
from gossip_hvd.anywhere.sockets.channel import CallError, Endpoint, call
from gossip_hvd.anywhere.sockets.server import Server
from gossip_hvd.anywhere.sockets.streams import CONTROL, FRAME, HEARTBEATS, Header

# ruff: noqa: F811 - the fixture is imported


@pytest.fixture
def short_timeouts(monkeypatch) -> None:
    """Connections stall after 0.5 s, and only rank 1 can call, as if it were behind NAT."""
    monkeypatch.setattr(links, "CHECK_INTERVAL", 0.02)
    monkeypatch.setattr(links, "CONTROL_TIMEOUT", 0.1)
    monkeypatch.setattr(links, "BULK_TIMEOUT", 0.1)
    monkeypatch.setattr(connect, "REVERSE_DELAY", 1e6)


@pytest.mark.release
@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize("swallowed", [[0], [1], range(9)], ids=["control", "bulk", "all"])
@pytest.mark.parametrize("sender", [0, 1])
def test_a_connection_that_a_proxy_swallows_is_replaced(stack, swallowed, sender) -> None:
    ranks, relay = pair(stack)
    before = len(relay.carried)
    relay.swallows.update(swallowed)
    sent = [np.random.default_rng(0).integers(0, 256, size, np.uint8) for size in (9, 9 * FRAME)]
    buffers = [np.zeros_like(one) for one in sent]
    receives = [ranks[1 - sender].receive(4, sender, 0, one) for one in buffers]
    for one in sent:
        ranks[sender].send(4, 1 - sender, 0, one)
    until(ranks, lambda: all(one.done for one in receives))
    assert all(map(np.array_equal, buffers, sent))
    until(ranks, lambda: len(relay.carried) >= before + len(swallowed))
    until(ranks, lambda: all(r._peers[1 - r.rank].works(s) for r in ranks for s in range(9)))
    assert not any(one.ended(4) for one in ranks)


@pytest.mark.usefixtures("short_timeouts")
def test_the_end_of_a_rank_is_noticed_although_its_connections_never_close(stack) -> None:
    ranks, relay = pair(stack)
    relay.swallows.update(range(len(relay.carried)))
    ranks[0].close()
    until(ranks[1:], lambda: ranks[1].ended(HEARTBEATS) == {0})


def test_a_frame_that_takes_longer_than_the_timeout_is_progress(stack, monkeypatch) -> None:
    monkeypatch.setattr(links, "CHECK_INTERVAL", 0.0)
    receiver, (peer,) = connected(stack)
    peer.settimeout(30 * SLOWER)
    peer.sendall(Header(4, 0, FRAME, 0, 0).pack() + bytes(100))
    connection = receiver._peers[1].connections[CONTROL]
    until([receiver], lambda: connection._header)
    receiver.poll()
    acknowledgment = peer.recv(1000)
    assert acknowledgment == Header(-(1 << 63), 0, 0, 0, 0).pack()

    # In the other direction, such acknowledgments keep the connection in use, and silence does not.
    receiver, (peer,) = connected(stack)
    receiver.send(4, 1, 0, np.zeros(9, np.uint8))
    connection = receiver._peers[1].connections[CONTROL]
    for _ in range(5):
        peer.sendall(acknowledgment)
        until([], lambda: receiver._selector.select(0))
        receiver.poll()
        assert not connection.check_progress(0.9 * links.CONTROL_TIMEOUT * receiver.timeout)
    assert connection.check_progress(receiver.timeout)
    peer.sendall(acknowledgment)
    until([receiver], lambda: not connection.stalled)


# Addresses ---------------------------------------------------------------------------------------


@pytest.fixture
def port(stack, monkeypatch) -> int:
    """A rank answers here at 127.0.0.1; 127.0.0.2 drops calls, and 127.0.0.3 is another job."""
    own = listener()
    number = own.getsockname()[1]
    stack.enter_context(closing(Server(own, JOB, lambda request: {"is": "here"})))
    stack.enter_context(socket.create_server(("127.0.0.2", number), backlog=0))
    stack.enter_context(socket.create_connection(("127.0.0.2", number)))  # Fills its queue.
    stack.enter_context(closing(Server(socket.create_server(("127.0.0.3", number)), JOB + 1)))
    resolve = socket.getaddrinfo

    def with_two_addresses(host, *others):
        hosts = ["127.0.0.2", "127.0.0.1"] if host == "two.test" else [host]
        return [row for one in hosts for row in resolve(one, *others)]

    monkeypatch.setattr(socket, "getaddrinfo", with_two_addresses)
    monkeypatch.setattr(channel, "_last_answered", {})
    return number


@pytest.mark.parametrize(
    "hosts", [["two.test"], ["127.0.0.2", "127.0.0.1"], ["127.0.0.3", "127.0.0.4", "127.0.0.1"]]
)
def test_a_dead_address_delays_no_call_and_the_live_one_is_tried_first(
    port, hosts, monkeypatch
) -> None:
    tried, begin = [], channel._begin_connecting
    monkeypatch.setattr(channel, "_begin_connecting", lambda f, a: tried.append(a) or begin(f, a))
    endpoint, timeout = Endpoint(hosts[0], port, 0, hosts[1:]), 60 * SLOWER
    began = time.monotonic()
    assert call(endpoint, JOB, {}, timeout)[0] == {"is": "here"}
    assert time.monotonic() < began + timeout / 2
    assert tried[0] != ("127.0.0.1", port)
    tried.clear()
    assert call(endpoint, JOB, {}, timeout)[0] == {"is": "here"}
    assert tried[0] == ("127.0.0.1", port)


def test_a_failed_call_says_why_for_each_host(port) -> None:
    with pytest.raises(CallError) as failure:
        call(Endpoint("127.0.0.2", port, 0, ["127.0.0.3", "127.0.0.4"]), JOB, {}, 0.3)
    assert failure.value.reasons == {
        "127.0.0.2": "timed out",
        "127.0.0.3": "the port is open, but this job does not answer there",
        "127.0.0.4": "Connection refused",
    }


# Socket options ----------------------------------------------------------------------------------


def test_the_timeout_is_set_although_python_lacks_its_name(stack, monkeypatch) -> None:
    monkeypatch.delattr(socket, "TCP_USER_TIMEOUT", raising=False)
    own = connected(stack)[0]._peers[1].connections[CONTROL].socket
    assert own.getsockopt(socket.IPPROTO_TCP, 18) == 3000


def test_ranks_connect_although_the_kernel_refuses_an_option(stack, monkeypatch) -> None:
    real, refused = socket.socket.setsockopt, []

    def setsockopt(self, level, name, value):
        if (level, name) == (socket.SOL_SOCKET, socket.SO_KEEPALIVE):
            refused.append(self)
            raise OSError(errno.EINVAL, "Invalid argument")
        real(self, level, name, value)

    monkeypatch.setattr(socket.socket, "setsockopt", setsockopt)
    ranks, _ = pair(stack)
    receive = ranks[0].receive(4, 1, 0, np.zeros(1, np.uint8))
    ranks[1].send(4, 0, 0, np.ones(1, np.uint8))
    until(ranks, lambda: receive.done)
    assert refused
