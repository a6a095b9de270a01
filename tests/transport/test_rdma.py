"""A job that sends over TCP beside an active RDMA device says so, and no other job does."""

from __future__ import annotations

import socket
from ipaddress import IPv4Address

import pytest

from gossip_hvd.transport import interfaces, rdma
from gossip_hvd.transport.rdma import (
    FEWEST,
    Connection,
    RdmaMonitor,
    near_connections,
    unused_rdma_warning,
)

OWN = {"lo": "127.0.0.1", "eth0": "192.0.2.1", "ib0": "198.51.100.1"}
SENT = 10 * FEWEST
ETHERNET = Connection("192.0.2.1", "192.0.2.2", SENT)
IP_OVER_IB = Connection("198.51.100.1", "198.51.100.2", SENT)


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
    warning = unused_rdma_warning([connection], SENT, over_mpi=True)
    assert "the RDMA device mlx5_1 is active" in warning
    assert "--mca pml ucx" in warning


@pytest.mark.parametrize(
    ("name", "driver", "advice"),
    [
        ("rdmap0s6", "efa", "--mca mtl ofi"),
        ("opap1s0", "hfi1", "--mca mtl ofi"),
        ("hfi1_0", None, "--mca mtl ofi"),
        ("ibp1s0", "mlx5_core", "--mca pml ucx"),
        ("usnic_0", "enic", "your cluster's manual"),
    ],
)
def test_the_advice_fits_the_devices_driver(tmp_path, name, driver, advice):
    device = (tmp_path / "mlx5_1").rename(tmp_path / name)
    if driver:
        (device / "device" / "driver").symlink_to(f"../../drivers/{driver}")
    warning = unused_rdma_warning([ETHERNET], SENT, over_mpi=True)
    assert advice in warning
    assert ("ucx" in warning) == ("ucx" in advice)


def test_a_connection_beside_rdma_that_carries_little_does_not_count():
    assert not unused_rdma_warning([ETHERNET._replace(nbytes=2000)], 0, over_mpi=True)
    assert not unused_rdma_warning([ETHERNET], 100 * SENT, over_mpi=True)


def test_sockets_are_told_the_devices_interface_unless_they_use_it():
    assert "such as ib0" in unused_rdma_warning([ETHERNET], SENT, over_mpi=False)
    idle = ETHERNET._replace(nbytes=2000)
    assert not unused_rdma_warning([idle, IP_OVER_IB], SENT, over_mpi=False)


def test_connections_inside_the_machine_do_not_count():
    peers = ("127.0.1.1", "::1", "::ffff:127.0.0.1", "192.0.2.1", "198.51.100.1")
    inside = [ETHERNET._replace(peer=peer) for peer in peers]
    assert not unused_rdma_warning(inside, SENT, over_mpi=True)


def test_nothing_is_said_without_an_active_port_of_hardware(port, tmp_path, monkeypatch):
    port.write_text("2: INIT\n")
    assert not unused_rdma_warning([ETHERNET], SENT, over_mpi=True)
    port.write_text("4: ACTIVE\n")
    (tmp_path / "mlx5_1").rename(tmp_path / "rxe0")
    assert not unused_rdma_warning([ETHERNET], SENT, over_mpi=True)
    monkeypatch.setattr(rdma, "DEVICES", tmp_path / "missing")
    assert not unused_rdma_warning([ETHERNET], SENT, over_mpi=True)


def test_the_monitor_warns_once_when_the_bytes_have_travelled(caplog):
    connections = [ETHERNET._replace(nbytes=0)]
    monitor = RdmaMonitor(lambda: connections, lambda: SENT, over_mpi=True)
    monitor.look(0.0)
    assert not caplog.messages
    connections[0] = ETHERNET
    monitor.look(1.0)
    monitor.close()
    assert len(caplog.messages) == 1


def test_the_kernel_counts_the_bytes_of_near_connections():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as other,
    ):
        client.sendall(bytes(5000))
        other.recv(5000, socket.MSG_WAITALL)
        other.sendall(b"acknowledges them")
        client.recv(1)
        (found,) = near_connections([client.fileno()], 1.0)
        assert found == ("127.0.0.1", "127.0.0.1", pytest.approx(5000, abs=1))
        assert near_connections([client.fileno()], 0.0) == []
