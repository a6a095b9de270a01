"""The testbed's sites: which hosts they have, and what crosses their uplinks.

Real hosts are made only by ``make test-links``; they need root.
"""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from benchmarks.testbed import CABLES, LINK, Sites, Testbed, TestbedError, site_sizes

RECEIVE = """
import socket
with socket.create_server(("", 5000)) as server:
    print(flush=True)
    peer = server.accept()[0]
    while peer.recv(1 << 20): pass
"""
SEND = """
import socket, sys
peer = socket.create_connection((sys.argv[1], 5000), timeout=30)
print(peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).strip(b"\\0").decode())
peer.sendall(bytes(2_000_000))
"""


@pytest.mark.parametrize(("text", "sizes"), [("3+5", (3, 5)), ("4,4", (4, 4)), ("3x2", (2, 2, 2))])
def test_sizes_are_read(text: str, sizes: tuple[int, ...]) -> None:
    assert site_sizes(text) == sizes


def test_hosts_join_sites_in_order_or_in_turn() -> None:
    assert Sites((2, 3)).of_hosts == [0, 0, 1, 1, 1]
    assert Sites((2, 4), interleaved=True).of_hosts == [0, 1, 0, 1, 1, 1]


def test_impossible_sites_are_refused() -> None:
    with pytest.raises(TestbedError, match="two or more sites"):
        Sites((4, 0))
    with pytest.raises(TestbedError, match="the sites have 8"):
        Testbed(4, sites=Sites((3, 5)))


def transfer(bed: Testbed, sender: str, receiver: str) -> str:
    """Send 2 MB; returns the sender's congestion control."""
    command = bed.command([sys.executable, "-c", RECEIVE], receiver)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        assert server.stdout.readline()
        done = bed.run([sys.executable, "-c", SEND, receiver], sender, capture_output=True)
        if done.returncode:
            server.kill()
    return done.stdout.decode().strip()


@pytest.mark.links
@pytest.mark.slow
@pytest.mark.parametrize("round_trip", [None, 10])
def test_only_bytes_between_sites_cross_an_uplink(round_trip: float | None) -> None:
    sites = Sites((2, 1, 1), "500mbit", round_trip, interleaved=True)
    with Testbed(sites=sites, name="gs", network=78) as bed:
        assert bed.declaration == "gs0,gs3;gs1;gs2"
        bed.cut_uplink(0)
        assert transfer(bed, "gs0", "gs3") == "cubic"
        bed.mend_uplink(0)
        assert transfer(bed, "gs3", "gs1") == "cubic"
        megabytes = [(round(out / 1e6), round(into / 1e6)) for out, into in bed.uplink_bytes()]
        assert megabytes == [(2, 0), (0, 2), (0, 0)]
    assert not bed.sites
    assert not list(CABLES.glob("gs-*"))


@pytest.mark.links
@pytest.mark.slow
def test_a_capped_flow_passes_through_a_class_of_its_own() -> None:
    with Testbed(2, "1gbit", name="gcap", network=76) as bed:
        bed.cap_flows("gcap0", "200mbit")
        transfer(bed, "gcap0", "gcap1")
        shown = bed.run(["tc", "-s", "class", "show", "dev", LINK], capture_output=True, text=True)
    sent = re.findall(r"rate 200Mbit.*\n Sent ([1-9]\d*) bytes", shown.stdout)
    assert len(sent) == 1
    assert int(sent[0]) > 2_000_000
