"""Faults of the link between two hosts of the testbed: cut, cut and restored, very slow.

``make test-links`` runs these tests. The testbed needs root, network namespaces and
iproute2.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from fault import PRELUDE
from launch import HELPERS

from benchmarks.testbed import Testbed

ROOT = Path(__file__).resolve().parents[3]
pytestmark = [pytest.mark.links, pytest.mark.slow]

SETTINGS = {"GOSSIP_HVD_STALL_WARNING": "3", "GOSSIP_HVD_STALL_TIMEOUT": "60"}
KEEPALIVE = {"time": 5, "intvl": 2, "probes": 3}
"""Open MPI's launcher detects a lost host by TCP keepalive. The default times are minutes."""

RETRIES = 5
"""The number of times that the kernel repeats data for a lost host before it gives up. The default
of 15 takes a quarter of an hour."""

BIG = 600
"""Rows and columns of the model's matrix. It has 1.4 MB, which take 6 seconds at 2 Mbit/s."""


@pytest.fixture(scope="module")
def bed() -> Iterator[Testbed]:
    with Testbed(2, "200mbit", name="gflinks", network=77) as made:
        for host in made.hosts:
            command = ["sysctl", "-qw", f"net.ipv4.tcp_retries2={RETRIES}"]
            subprocess.run(["ip", "netns", "exec", host, *command], check=True)
        yield made


@contextmanager
def job(bed: Testbed, steps: int, **settings: str) -> Iterator[subprocess.Popen[str]]:
    """A job with one rank on each of two hosts. All its processes end with the context."""
    program = (
        PRELUDE.replace("torch.nn.Linear(3, width)", f"torch.nn.Linear({BIG}, {BIG})").replace(
            "torch.ones(4, 3)", f"torch.ones(1, {BIG})"
        )
        + f"train({steps}, pause=0.05)"
    )
    names = {**SETTINGS, **settings, "PYTHONPATH": f"{HELPERS}"}  # The prelude imports a helper.
    for prefix in ("OMPI_MCA_oob_tcp", "PRTE_MCA_oob_tcp"):  # Open MPI 4.1 and 5
        names |= {f"{prefix}_keepalive_{name}": f"{value}" for name, value in KEEPALIVE.items()}
    argv = [
        *(*bed.mpirun(1), "-wdir", str(ROOT)),
        *(sys.executable, "-u", "-c", program),
    ]
    environ = {**os.environ, **bed.environment(), **names, "OMP_NUM_THREADS": "1"}
    started = subprocess.Popen(
        bed.command(argv),
        env=environ,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
    )
    try:
        yield started
    finally:
        for host in bed.hosts:
            bed.mend(host)
            bed.rate(host, "200mbit")
            for pid in bed.pids(host):
                os.kill(pid, 9)
        if not started.stdout.closed:  # The test has failed before it read the output.
            print(started.communicate(timeout=30)[0])


def wait_for_traffic(bed: Testbed, host: str, nbytes: int) -> None:
    """Wait until a host has sent ``nbytes`` bytes, so that training has begun."""
    until = time.monotonic() + 60
    while time.monotonic() < until:
        command = ["ip", "netns", "exec", host, "cat", "/sys/class/net/e0/statistics/tx_bytes"]
        if int(subprocess.run(command, capture_output=True, text=True, check=True).stdout) > nbytes:
            return
        time.sleep(0.2)
    raise AssertionError("the host has sent too little data within 60 s")


def rank_processes(bed: Testbed, host: str) -> list[int]:
    """The processes of the training program, without those of the launcher."""
    found = []
    for pid in bed.pids(host):
        try:
            line = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if b"python" in line[0] and b"-u" in line:
            found.append(pid)
    return found


def no_process_left(bed: Testbed) -> bool:
    until = time.monotonic() + 30
    while time.monotonic() < until:
        if not any(bed.pids(host) for host in bed.hosts):
            return True
        time.sleep(0.2)
    return False


def sent(bed: Testbed, host: str) -> int:
    command = ["ip", "netns", "exec", host, "cat", "/sys/class/net/e0/statistics/tx_bytes"]
    return int(subprocess.run(command, capture_output=True, text=True, check=True).stdout)


def test_a_cut_link_ends_the_job_on_both_hosts(bed: Testbed) -> None:
    with job(bed, 100_000, GOSSIP_HVD_STALL_TIMEOUT="10") as started:
        wait_for_traffic(bed, bed.hosts[1], sent(bed, bed.hosts[1]) + 8_000_000)
        bed.cut(bed.hosts[1])
        since = time.monotonic()
        while any(rank_processes(bed, host) for host in bed.hosts):
            assert time.monotonic() - since < 60
            time.sleep(0.2)
        print(f"\nthe ranks ended after {time.monotonic() - since:.1f} s")
        out, _ = started.communicate(timeout=120)
        print(f"launcher: {time.monotonic() - since:.1f} s, exit code {started.returncode}")
        assert started.returncode not in (0, None), out
        assert "StallError: no progress" in out
        assert "does not answer: it is stopped, or its host or link is gone" in out
        assert no_process_left(bed)


def test_a_restored_link_loses_no_data(bed: Testbed) -> None:
    with job(bed, 150) as started:
        wait_for_traffic(bed, bed.hosts[1], sent(bed, bed.hosts[1]) + 8_000_000)
        bed.cut(bed.hosts[1])
        time.sleep(5)
        bed.mend(bed.hosts[1])
        out, _ = started.communicate(timeout=120)
        assert started.returncode == 0, out
        assert len(set(re.findall(r"trained (\S+)", out))) == 1, out
        assert out.count("trained") == 2
        assert no_process_left(bed)


def test_a_very_slow_link_causes_no_error(bed: Testbed) -> None:
    with job(bed, 40) as started:
        wait_for_traffic(bed, bed.hosts[1], sent(bed, bed.hosts[1]) + 8_000_000)
        bed.rate(bed.hosts[1], "2mbit")
        time.sleep(20)
        bed.rate(bed.hosts[1], "200mbit")
        out, _ = started.communicate(timeout=120)
        assert started.returncode == 0, out
        assert out.count("trained") == 2
        assert "StallError" not in out
