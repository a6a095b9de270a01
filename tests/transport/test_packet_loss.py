"""Links that lose packets get BBR, or else more connections and a warning; others are left alone.

The kernel's counters are imitated, except under ``make test-links``, which needs root.
"""

from __future__ import annotations

import socket
import sys
from collections import Counter
from types import SimpleNamespace

import numpy as np
import pytest
from launch import ROOT, SLOWER
from test_reconnecting import listener, pair, stack, until  # noqa: F401

from benchmarks import packet_loss as benchmark
from benchmarks.testbed import Testbed, TestbedError
from benchmarks.testbed.__main__ import fraction
from gossip_hvd.anywhere.sockets import connect, links
from gossip_hvd.anywhere.sockets.connect import LOSSY_BULK_STREAMS
from gossip_hvd.anywhere.sockets.streams import FRAME, SHORT_FRAME
from gossip_hvd.transport import packet_loss, tcp
from gossip_hvd.transport.packet_loss import LossMonitor, MpiLossMonitor
from gossip_hvd.transport.tcp import TcpInfo

# ruff: noqa: F811 - the fixture is imported


class Kernel:
    """Between two checks every connection sends 100 packets, of which ``loses(check)`` are lost."""

    def __init__(self, monkeypatch, loses, *, allows_bbr=True, idle=0.08, recent=0.085) -> None:
        self.algorithms, self.requests, checks, lost = {}, 0, Counter(), Counter()

        def tcp_info(connection):
            checks[key := connection.fileno()] += 1
            lost[key] += loses(checks[key])
            return TcpInfo(idle, recent, 100 * checks[key], lost[key])

        def set_option(connection, name, value):
            self.requests += 1
            if allows_bbr:
                self.algorithms[connection.fileno()] = value.decode()
            return allows_bbr

        monkeypatch.setattr(packet_loss, "tcp_info", tcp_info)
        monkeypatch.setattr(packet_loss, "set_option", set_option)
        monkeypatch.setattr(
            packet_loss, "congestion_control", lambda c: self.algorithms.get(c.fileno(), "cubic")
        )


def checked(times: int, monitor: LossMonitor | None = None, connections: int = 2) -> LossMonitor:
    monitor = monitor or LossMonitor()
    for _ in range(times):
        monitor.check([SimpleNamespace(fileno=lambda n=n: n) for n in range(connections)])
    return monitor


def test_a_lossy_link_gets_bbr_also_on_later_connections(monkeypatch) -> None:
    kernel = Kernel(monkeypatch, lambda check: 2)
    monitor = checked(3)
    assert kernel.algorithms == {0: "bbr", 1: "bbr"}
    checked(50, monitor, connections=3)
    assert (kernel.algorithms, kernel.requests) == ({0: "bbr", 1: "bbr", 2: "bbr"}, 3)
    assert not monitor.lacks_bbr
    assert not monitor.warning("b")


def test_a_loss_that_begins_after_hours_is_found_soon(monkeypatch) -> None:
    Kernel(monkeypatch, lambda check: check > 5000)
    monitor = checked(5000)
    assert not monitor.is_lossy
    assert checked(15, monitor).is_lossy


@pytest.mark.parametrize(
    ("loses", "link"),
    [
        (lambda check: 0, {}),
        (lambda check: check % 50 == 0, {}),
        (lambda check: 90 * (check == 2), {}),
        (lambda check: 2, {"recent": 0.2}),
        (lambda check: 2, {"idle": 2e-4, "recent": 2e-4}),
        (lambda check: 2, {"idle": None}),
    ],
    ids=["no loss", "rare loss", "one burst", "a full queue", "a short link", "no counters"],
)
def test_other_links_keep_the_hosts_choice(monkeypatch, loses, link) -> None:
    kernel = Kernel(monkeypatch, loses, **link)
    assert not checked(500).is_lossy
    assert not kernel.requests


def test_without_bbr_the_loss_is_named_and_many_connections_share_short_frames(
    stack, monkeypatch, caplog
) -> None:
    monkeypatch.setattr(links, "CHECK_INTERVAL", 0.01)
    monkeypatch.setattr(connect, "REVERSE_DELAY", 1e6)
    monkeypatch.setattr(links, "tcp_info", lambda connection: TcpInfo())
    Kernel(monkeypatch, lambda check: 2, allows_bbr=False)
    ranks, relay = pair(stack)
    ranks[0]._round_trips[1] = 0.08  # Only rank 0 sees the loss, and only rank 1 can call.
    until(ranks, lambda: all(len(one.streams(1 - one.rank)) > LOSSY_BULK_STREAMS for one in ranks))
    until(ranks, lambda: caplog.text)
    before = [*relay.carried]
    data = np.random.default_rng(0).integers(0, 256, 4 * FRAME + 5, np.uint8)
    early, late = np.zeros_like(data), np.zeros_like(data)
    receive = ranks[1].receive(4, 0, 0, early)
    ranks[0].send(4, 1, 0, data)
    until(ranks, lambda: receive.done)
    until(ranks, lambda: sum(relay.carried) - sum(before) >= data.size)
    used = sum(now - then >= SHORT_FRAME for now, then in zip(relay.carried, before, strict=False))
    assert used > LOSSY_BULK_STREAMS // 2
    ranks[0].send(4, 1, 0, data)
    until(ranks, lambda: not ranks[0]._peers[1].undelivered(4))
    assert ranks[1].receive(4, 0, 0, late).done
    assert np.array_equal(early, data)
    assert np.array_equal(late, data)
    assert caplog.text.count("to 127.0.0.1 loses 2.0 % of its packets") == 1
    assert "here, cubic," in caplog.text
    assert "sysctl -w net.ipv4.tcp_congestion_control=bbr" in caplog.text


@pytest.mark.parametrize("allows_bbr", [True, False])
def test_the_sockets_of_mpi_are_watched_and_stay_open(
    stack, monkeypatch, caplog, allows_bbr
) -> None:
    kernel = Kernel(monkeypatch, lambda check: 2, allows_bbr=allows_bbr)
    own = stack.enter_context(listener())
    theirs = stack.enter_context(socket.create_connection(own.getsockname()))
    monitor = MpiLossMonitor({theirs.fileno(), own.fileno()}, warns=True)
    for _ in range(40):
        monitor.look(0.0)
    assert kernel.algorithms == ({theirs.fileno(): "bbr"} if allows_bbr else {})
    assert caplog.text.count("loses 2.0 % of its packets") == (not allows_bbr)
    assert ("btl_tcp_links=31" in caplog.text) == (not allows_bbr)
    theirs.sendall(b"still open")


def test_the_links_to_many_hosts_are_checked_in_turn(stack, monkeypatch) -> None:
    kernel = Kernel(monkeypatch, lambda check: 20)
    hosts = [stack.enter_context(socket.create_server((f"127.0.0.{n}", 0))) for n in range(1, 8)]
    theirs = [stack.enter_context(socket.create_connection(one.getsockname())) for one in hosts]
    monitor, switched = MpiLossMonitor([one.fileno() for one in theirs], warns=True), []
    for _ in hosts:
        monitor.look(0.0)
        switched.append(len(kernel.algorithms))
    assert switched == [0, 0, 0, 0, 1, 4, 7]  # A link switches at its third check.


def test_the_kernels_counters_and_algorithm_are_read_and_set(stack) -> None:
    own = stack.enter_context(listener())
    sender = stack.enter_context(socket.create_connection(own.getsockname()))
    receiver = stack.enter_context(own.accept()[0])
    for _ in range(5):
        sender.sendall(b"x")
        assert receiver.recv(1)
    info = tcp.tcp_info(sender)
    assert (info.sent - info.lost) in range(5, 10)
    assert 0 < info.round_trip <= 2 * info.recent_round_trip < 10
    assert not tcp.set_option(sender, "TCP_CONGESTION", b"")
    if tcp.set_option(sender, "TCP_CONGESTION", b"reno"):  # Unless the route's choice is locked.
        assert tcp.congestion_control(sender) == "reno"


def test_the_testbed_reads_a_loss_and_locks_only_a_named_algorithm() -> None:
    assert fraction("2%") == fraction("0.02") == 0.02
    with pytest.raises(TestbedError, match="name the congestion control"):
        Testbed(2, congestion_locked=True)


@pytest.mark.links
@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "way", "algorithm", "connections"),
    [
        (0.0, benchmark.BBR_ALLOWED, "cubic", 9),
        (0.02, benchmark.BBR_ALLOWED, "bbr", 9),
        (0.02, benchmark.BBR_REFUSED, "cubic", 33),
    ],
)
def test_sockets_on_a_real_link(loss, way, algorithm, connections, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    asked = benchmark.parser().parse_args(["--exchanges", "8", "--pause", "0", "--name", "gl"])
    for host in benchmark.measure(way, loss, asked):
        assert (host["algorithms"], host["connections"]) == ([algorithm], connections)
        assert ("% of its packets" in host["output"]) == (way == benchmark.BBR_REFUSED)


UNDER_MPI = """
from gossip_hvd.tools.bare_job import bare_job
from gossip_hvd.transport.tcp import borrowed, congestion_control
with bare_job() as (world, _):
    for _ in range(6):
        world.allgather(bytes(300_000), "data")
    for descriptor in world._sockets:
        with borrowed(descriptor) as one:
            print("algorithm", congestion_control(one), flush=True)
"""


@pytest.mark.links
@pytest.mark.slow
@pytest.mark.parametrize("locked", [False, True])
def test_mpi_on_a_real_link(locked) -> None:
    link = {"round_trip": 40, "loss": 0.04, "congestion": "cubic", "congestion_locked": locked}
    with Testbed(2, "100mbit", name="gl", **link) as bed:
        command = [*bed.mpirun(1), sys.executable, "-c", UNDER_MPI]
        done = bed.run(command, timeout=120 * SLOWER, capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    assert ("bbr" in done.stdout, "cubic" in done.stdout) == (not locked, locked)
    assert ("% of its packets" in done.stderr) == locked
