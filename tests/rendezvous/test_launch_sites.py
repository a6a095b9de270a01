"""``launch`` with sites, whose hosts are addresses of this machine behind a stand-in for ssh."""

from __future__ import annotations

import os
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from launch import MARK, PROGRAMS, ROOT, SLOWER, _left

from gossip_hvd.cli import main

SSH = """#!/bin/sh
while case $1 in -[opi]) shift; true;; -*) true;; *) false;; esac; do shift; done
host=${1#*@}; shift
[ -e "$(dirname "$0")/$host" ] && { echo "ssh: Connection refused" >&2; exit 255; }
mkdir -p "$(dirname "$0")/tmp-$host"
cd /; exec env -i PATH=/usr/bin:/bin TMPDIR="$(dirname "$0")/tmp-$host" sh -c "$*"
"""
"""As with ssh, neither variables nor the working folder travel."""

SITES = "127.0.0.2:2,127.0.0.3;127.0.0.4"


@pytest.fixture(autouse=True)
def _ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}:{ROOT / 'tests' / 'helpers'}")
    for name, value in (("btl", "tcp,self"), ("btl_tcp_if_include", "lo"), ("pml", "ob1")):
        monkeypatch.setenv(f"OMPI_MCA_{name}", value)
    monkeypatch.setenv("OMPI_MCA_oob_tcp_if_include", "lo")


@pytest.mark.parametrize(
    ("asked", "says"),
    [
        ("true", "--hosts, --hostfile or --sites"),
        ("--sites auto true", "--hosts, --hostfile or --sites"),
        ("--hosts 127.0.0.2,127.0.0.3 --sites 127.0.0.2 true", "no site has 127.0.0.3"),
        ("--hosts 127.0.0.2:2 --sites 0;1 true", "divide a host's ranks"),
    ],
)
def test_sites_that_do_not_fit_start_nothing(
    asked: str, says: str, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["launch", *asked.split()]) == 2
    assert says in capfd.readouterr().err


@pytest.mark.slow
def test_each_site_is_one_mpi_job_that_gets_the_variables(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ANY", "it's; $one!")
    monkeypatch.setenv("GOSSIP_HVD_SITES", "127.0.0.4; 127.0.0.[2-3]")
    script = 'echo "$GOSSIP_HVD_NODE ${OMPI_COMM_WORLD_RANK:-${PMI_RANK:-0}} $ANY $(pwd -P)"'
    hosts = "127.0.0.2:2,127.0.0.4,127.0.0.3"
    assert main(["launch", "--hosts", hosts, "sh", "-c", script]) == 0
    expected = [f"{place} it's; $one! {os.getcwd()}" for place in ("0 0", "0 1", "0 2", "1 0")]
    assert sorted(capfd.readouterr().out.splitlines()) == expected


@pytest.mark.release
@pytest.mark.slow
def test_a_site_goes_on_without_a_host_and_takes_it_in_again(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    command = [sys.executable, "-m", "gossip_hvd", "launch", "--restart", "1", "--sites", SITES]
    command += [sys.executable, f"{PROGRAMS / 'sites_job.py'}", f"{tmp_path}"]
    mark = uuid.uuid4().hex
    job = subprocess.run(
        command,
        env={**os.environ, MARK: mark},
        capture_output=True,
        text=True,
        timeout=150 * SLOWER,
    )
    assert (job.returncode, job.stdout) == (0, "[(3, 1), (1,), (1, 2), (1,), (1, 3)]\n"), job.stderr
    assert "site 0 on 127.0.0.2 starts again, without 127.0.0.3." in job.stderr
    assert not _left(mark, 20 * SLOWER)
