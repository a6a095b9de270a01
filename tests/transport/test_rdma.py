"""A job that sends over TCP beside an active RDMA device says so, and no other job does."""

from __future__ import annotations

import socket
from ipaddress import IPv4Address

import pytest

from gossip_hvd.transport import interfaces, rdma
from gossip_hvd.transport.mpi.paths import near_connections
from gossip_hvd.transport.rdma import unused_rdma_warning

OWN = {"lo": "127.0.0.1", "eth0": "192.0.2.1", "ib0": "198.51.100.1"}
ETHERNET, IP_OVER_IB = ("192.0.2.1", "192.0.2.2"), ("198.51.100.1", "198.51.100.2")


@pytest.fixture(autouse=True)
def port(tmp_path, monkeypatch):
    """The file with the state of the second device's port; the first device is down."""
    for name, state in (("mlx5_0", "1: DOWN"), ("mlx5_1", "4: ACTIVE")):
        (tmp_path / name / "ports" / "1").mkdir(parents=True)
        (tmp_path / name / "ports" / "1" / "state").write_text(f"{state}\n")
    (tmp_path / "mlx5_1" / "device" / "net" / "ib0").mkdir(parents=True)
    monkeypatch.setattr(rdma, "DEVICES", tmp_path)
    monkeypatch.setattr(interfaces, "addresses", lambda: {n: IPv4Address(OWN[n]) for n in OWN})
    return tmp_path / "mlx5_1" / "ports" / "1" / "state"


@pytest.mark.parametrize("connection", [ETHERNET, IP_OVER_IB])
def test_mpi_over_tcp_is_told_to_use_ucx(connection):
    warning = unused_rdma_warning([connection], over_mpi=True)
    assert "the RDMA device mlx5_1 is active" in warning
    assert "--mca pml ucx" in warning


def test_sockets_are_told_the_devices_interface_unless_they_use_it():
    assert "such as ib0" in unused_rdma_warning([ETHERNET], over_mpi=False)
    assert not unused_rdma_warning([ETHERNET, IP_OVER_IB], over_mpi=False)


def test_connections_inside_the_machine_do_not_count():
    peers = ("127.0.1.1", "::1", "::ffff:127.0.0.1", "192.0.2.1", "198.51.100.1")
    assert not unused_rdma_warning([("192.0.2.1", peer) for peer in peers], over_mpi=True)


def test_nothing_is_said_without_an_active_port(port, monkeypatch):
    port.write_text("2: INIT\n")
    assert not unused_rdma_warning([ETHERNET], over_mpi=True)
    monkeypatch.setattr(rdma, "DEVICES", port.parent / "missing")
    assert not unused_rdma_warning([ETHERNET], over_mpi=True)


def test_only_near_connections_count():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        assert near_connections([client.fileno()], 1.0) == [("127.0.0.1", "127.0.0.1")]
        assert near_connections([client.fileno()], 0.0) == []
