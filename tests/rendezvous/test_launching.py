"""``launch`` on this machine and through a stand-in for ssh: hosts, variables, and every ending."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from launch import MARK, ROOT, SLOWER, _left

from gossip_hvd.anywhere.rendezvous.launching import attendant, survey
from gossip_hvd.anywhere.rendezvous.launching.hosts import Host, read_hosts
from gossip_hvd.cli import main

SSH = """#!/bin/sh
while [ $# -gt 2 ]; do shift; done
[ "$1" = 127.0.0.9 ] && { echo "ssh: Connection refused" >&2; exit 255; }
cd /; exec env -i PATH=/usr/bin:/bin sh -c "$2"
"""
"""As with ssh, neither variables nor the working folder travel."""

TWO = ["launch", "--hosts", "localhost, me@127.0.0.2"]


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}")
    return tmp_path


def test_hosts_as_people_name_them() -> None:
    expected = [Host("a"), Host("b.c", "me", 4), Host("fd00::7"), Host("::1", ranks=2)]
    assert read_hosts("a, me@b.c:4 ,fd00::7,[::1]:2,") == expected
    assert read_hosts("# rack\na\r\nme@b.c slots=4 max_slots=8\n") == expected[:2]


@pytest.mark.parametrize(
    ("asked", "says"),
    [
        ("--hosts localhost, second true", "no blank after a comma"),
        ("--hosts n[1-4] true", "scontrol show hostnames"),
        ("--hosts , true", "expected a host"),
        ("--hosts localhost:2,localhost:2 --ranks 4 true", "say 2 and 4"),
        ("--hosts localhost,localhost --port 65535 true", "room for 2 ports"),
        ("--hosts localhost pyhton", "localhost: there is no program 'pyhton'"),
        ("--hosts localhost,127.0.0.9 echo trains", "127.0.0.9: ssh: Connection refused"),
    ],
)
def test_nothing_starts_unless_all_can(
    asked: str, says: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["launch", *asked.split()]) == 2
    out, err = capfd.readouterr()
    assert says in err
    assert not out


def test_nodes_get_addresses_that_all_hosts_understand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "_own_address", lambda others: f"towards {others[0]}")
    hosts = read_hosts("localhost,me@far,alias")
    far = survey.HostReport("", "far", "fd00::7", unknown=["alias"])
    answers = dict(zip(hosts, [survey.HostReport("", "near"), far, far], strict=True))
    found = survey.addresses(hosts, answers, port=100)
    assert found == [("towards far", 100), ("far", 100), ("fd00::7", 101)]


def test_variables_travel_and_a_missing_node_is_the_last_line(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ANY", "it's $one!")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    script = 'echo "$ANY,$CUDA_VISIBLE_DEVICES,$(pwd -P)"; exit $GOSSIP_HVD_NODE'
    assert main([*TWO, "--", "sh", "-c", script]) == 3
    out, err = capfd.readouterr()
    assert sorted(out.splitlines()) == [f"it's $one!,{gpu},{os.getcwd()}" for gpu in ("", "3")]
    assert err.endswith("has ended without 1 of its 2 nodes: node 1 on me@127.0.0.2.\n")


def test_another_host_may_start_ranks_as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OMPI_ALLOW_RUN_AS_ROOT", raising=False)
    assert read_hosts("me@a")[0].variables["OMPI_ALLOW_RUN_AS_ROOT"] == "1"


def test_a_line_that_is_printed_in_parts_stays_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    source, target = os.pipe()
    os.write(target, b"\r50%")
    assert attendant._read_lines(source) == b"\r50%"
    monkeypatch.setattr(attendant, "REST_OF_LINE", 60)
    os.write(target, b"rank 0")
    threading.Timer(0.02, os.write, [target, b"\n"]).start()
    assert attendant._read_lines(source) == b"rank 0\n"
    os.close(target)
    assert attendant._read_lines(source) == b""
    os.close(source)


MEET = """
import os, sys
if os.environ["GOSSIP_HVD_NODE"] == "1" and sys.argv[1] == "fails":
    sys.exit(9)
if sys.argv[1] == "unreachable":
    os.environ["GOSSIP_HVD_NODES"] = ",".join(
        one if f"{node}" == os.environ["GOSSIP_HVD_NODE"] else sys.argv[2]
        for node, one in enumerate(os.environ["GOSSIP_HVD_NODES"].split(","))
    )
    from gossip_hvd.anywhere.rendezvous import connectivity
    connectivity.GRACE = -4.0
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.sockets.communicator import Network
alone = Network.alone()
links = arrive(alone, alone.COMM_WORLD, "continue").links
assert links.server.tls
links.flush((1 << 40) - 3)
links.close()
os.write(1, b"trains ")
"""


@pytest.mark.release
@pytest.mark.slow
def test_a_node_that_fails_before_it_meets_the_others_ends_the_job(
    capfd: pytest.CaptureFixture[str],
) -> None:
    assert main([*TWO, "--restart", "1", sys.executable, "-c", MEET, "fails"]) == 9
    out, err = capfd.readouterr()
    assert err.endswith("has failed before it met the others, so the job has not begun.\n")
    assert not out


@pytest.mark.release
@pytest.mark.slow
def test_nodes_that_run_and_cannot_connect_end_the_job_and_are_not_restarted(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node calls a closed port in place of the other's, as if a firewall were between."""
    monkeypatch.setenv("GOSSIP_HVD_LOSS_PATIENCE", "5")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        program = [sys.executable, "-c", MEET, "unreachable", address]
        assert main([*TWO, "--restart", "1", *program]) == 1
    out, err = capfd.readouterr()
    last = err.splitlines()[-1]
    assert "cannot connect. Calls to node " in last
    assert f"have failed at {address} (" in last
    assert last.endswith("give it to launch by --port; or put both in a VPN.")
    assert not out


@pytest.mark.extended
@pytest.mark.slow
def test_nodes_meet_over_ipv6(capfd: pytest.CaptureFixture[str]) -> None:
    interfaces = Path("/proc/net/if_inet6")
    if not interfaces.exists() or " lo" not in interfaces.read_text():
        pytest.skip("this machine has no IPv6")
    assert main(["launch", "--hosts", "::1,[::1]", sys.executable, "-c", MEET, "works"]) == 0
    assert capfd.readouterr().out == "trains trains "


@contextmanager
def running(arguments: list[str], programs: int) -> Iterator[subprocess.Popen[str]]:
    """A command whose programs have all said "ready"; afterwards no process may be left."""
    mark = uuid.uuid4().hex
    with subprocess.Popen(
        [sys.executable, "-m", "gossip_hvd", *arguments],
        env={**os.environ, MARK: mark},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as job:
        try:
            assert job.stdout is not None
            assert [job.stdout.readline() for _ in range(programs)] == ["ready\n"] * programs
            yield job
        finally:
            assert not _left(mark, 20 * SLOWER)


WITH_A_CHILD = "setsid sleep 1000 & echo ready; while :; do sleep 0.1; done"


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGKILL, -9)]
)
def test_an_ended_launch_leaves_nothing(number: int, code: int) -> None:
    with running([*TWO, "--restart", "9", "sh", "-c", WITH_A_CHILD], 2) as job:
        os.killpg(job.pid, number)  # The whole group, as a terminal does.
    assert job.returncode == code


@pytest.mark.extended
@pytest.mark.slow
def test_a_second_interrupt_kills() -> None:
    with running([*TWO, "sh", "-c", f"trap 'echo no' INT; {WITH_A_CHILD}"], 2) as job:
        os.killpg(job.pid, signal.SIGINT)
        assert job.stdout is not None
        assert job.stdout.readline() == "no\n"
        os.killpg(job.pid, signal.SIGINT)
    assert job.returncode == 137


@pytest.mark.extended
@pytest.mark.slow
def test_a_killed_bench_leaves_nothing(programs: Path) -> None:
    (programs / "mpirun").write_text(f"#!/bin/sh\n{WITH_A_CHILD}")
    (programs / "mpirun").chmod(0o755)
    with running(["bench"], 1) as job:
        job.kill()
