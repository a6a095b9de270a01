"""A busy machine must not take its own waits for a core for the latency of its link."""

import socket

import pytest

from gossip_hvd.transport import FAR
from gossip_hvd.transport.mpi import paths


@pytest.fixture
def sockets():
    """The descriptor of a connection to this machine, on which the kernel has timed some bytes."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as peer,
    ):
        for _ in range(5):
            client.sendall(b"?")
            peer.sendall(peer.recv(1))
            client.recv(1)
        yield [client.fileno()]


def test_the_kernels_round_trip_replaces_a_ping_that_has_waited(sockets):
    assert 0 < paths.without_wait_for_cores(5 * FAR, sockets, other_hosts=1) < FAR / 2


def test_a_short_ping_stays(sockets):
    assert paths.without_wait_for_cores(FAR / 4, sockets, other_hosts=1) == FAR / 4


def test_a_ping_stays_if_the_connections_do_not_reach_all_hosts(sockets):
    assert paths.without_wait_for_cores(5 * FAR, sockets, other_hosts=2) == 5 * FAR
    assert paths.without_wait_for_cores(5 * FAR, [], other_hosts=1) == 5 * FAR


def test_a_ping_stays_if_the_kernel_finds_one_host_far(monkeypatch):
    shortest = {"10.0.0.2": FAR / 100, "10.0.0.3": 4 * FAR}
    monkeypatch.setattr(paths, "tcp_round_trips", lambda _: (["10.0.0.1"], shortest))
    assert paths.without_wait_for_cores(5 * FAR, [], other_hosts=2) == 5 * FAR
