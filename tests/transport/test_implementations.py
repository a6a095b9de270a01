"""Ranks start, stay unbound and hear signals under whichever MPI the environment has."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest
from launch import ROOT, SLOWER, environment

from gossip_hvd.anywhere.rendezvous.launching.hosts import for_one_machine
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures import children
from gossip_hvd.job.environment import _cores, several_ranks
from gossip_hvd.tools.bare_job import launched
from gossip_hvd.transport.mpi import Post, implementations

CORES = _cores(os.sched_getaffinity(0))
LAUNCH = [sys.executable, "-m", "gossip_hvd", "launch", "--hosts", "localhost", "--ranks"]


@pytest.fixture
def plain():
    """The variables of a user, who has set nothing for mpirun's binding and slots."""
    return {k: v for k, v in environment("").items() if not k.endswith(("_policy", "subscribe"))}


@pytest.mark.parametrize("name", ["OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK"])
def test_every_launcher_tells_the_rank(name, monkeypatch):
    assert implementations.launcher_rank() is None
    monkeypatch.setenv(name, "3")
    assert implementations.launcher_rank() == 3


def test_one_rank_of_mpich_is_a_rank_also_in_a_step_of_slurm(monkeypatch):
    for name, value in (("MPI_LOCALNRANKS", 1), ("PMI_SIZE", 1), ("SLURM_STEP_NUM_TASKS", 2)):
        monkeypatch.setenv(name, f"{value}")
    assert launched()
    assert several_ranks() is None


@pytest.mark.parametrize("call", [lambda post: post.send(1, b""), Post.arrived, Post.receive])
def test_a_forked_child_never_reaches_mpi(call, monkeypatch):
    """It would use its parent's buffers in shared memory, which crashes a parent of Open MPI 5."""
    monkeypatch.setattr(children, "_child", True)
    with pytest.raises(ConfigError, match="forked child"):
        call(Post(None, None))


def test_a_binding_of_the_user_holds_for_both_open_mpis():
    variables = for_one_machine({"OMPI_MCA_hwloc_base_binding_policy": "numa"})
    assert [value for name, value in variables.items() if "binding" in name] == ["numa"] * 2


@pytest.mark.parametrize(
    ("version", "name", "needs_option"),
    [
        ("Open MPI v4.1.8, package: Open MPI\0", "Open MPI v4.1.8", False),
        ("Open MPI v5.0.3, package: Open MPI\0", "Open MPI v5.0.3", True),
        ("MPICH Version:      4.3.1\nMPICH Release date: Fri, 1", "MPICH Version: 4.3.1", False),
    ],
)
def test_libraries_are_named(version, name, needs_option):
    assert implementations.library_name(version) == name
    assert implementations.SUPPORTED.match(name)
    assert bool(implementations.horovodrun_hint(name)) == needs_option


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("ranks", [2, 3])
def test_launch_binds_no_rank_and_stays_on_its_host_in_an_allocation(plain, ranks, tmp_path):
    allocation = {
        "PBS_ENVIRONMENT": "PBS_BATCH",
        "PBS_JOBID": "1",
        "PBS_NODEFILE": f"{tmp_path / 'absent'}",
        "HYDRA_BOOTSTRAP": "slurm",
    }
    program = "import os; os.write(1, b'%d ' % len(os.sched_getaffinity(0)))"
    command = [*LAUNCH, f"{ranks}", sys.executable, "-c", program]
    said = subprocess.check_output(command, env=plain | allocation, timeout=30 * SLOWER)
    assert said.split() == [b"%d" % len(os.sched_getaffinity(0))] * ranks


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.skipif(CORES < 2, reason="needs two cores")
@pytest.mark.parametrize(
    ("binding", "one_core", "warnings"), [("core", False, 1), ("none", False, 0), ("none", True, 0)]
)
def test_ranks_that_their_launcher_has_bound_warn_once(plain, binding, one_core, warnings):
    program = "from gossip_hvd.tools.bare_job import bare_job\nwith bare_job(): pass"
    command = ["taskset", "-c", f"{min(os.sched_getaffinity(0))}"] * one_core
    command += ["mpirun", "-np", "2", "--bind-to", binding, "sh", "-c", '"$@"; exit', "sh"]
    command += [sys.executable, "-c", program]
    done = subprocess.run(command, env=plain, capture_output=True, text=True, timeout=30 * SLOWER)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(f"is bound to one of {CORES} cores") == warnings


SAVES_SLOWLY = """
import os, pathlib, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
file = pathlib.Path(sys.argv[1], str(os.getpid()))
file.touch()
signal.sigwait([signal.SIGTERM])
from mpi4py import MPI
time.sleep(2.5)
file.write_text("saved")
MPI.Finalize()
sys.exit(143)
"""


@pytest.mark.release
@pytest.mark.slow
def test_after_sigterm_launch_leaves_ranks_the_time_to_save(plain, tmp_path):
    command = [*LAUNCH, "2", sys.executable, "-c", SAVES_SLOWLY, f"{tmp_path}"]
    with subprocess.Popen(command, env=plain, cwd=ROOT) as job:
        until = time.monotonic() + 30 * SLOWER
        while len(list(tmp_path.iterdir())) < 2 and time.monotonic() < until:
            time.sleep(0.05)
        job.send_signal(signal.SIGTERM)
        assert job.wait(30 * SLOWER) == 143
    assert [file.read_text() for file in tmp_path.iterdir()] == ["saved"] * 2
