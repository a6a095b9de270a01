"""Batch jobs with one meeting address and one secret: which machines meet, and which do not."""

from __future__ import annotations

import sys

import pytest
from launch import PROGRAMS
from machines import Machines
from ports import free_port

from gossip_hvd.anywhere.rendezvous.identity import IDENTITY, read_identity, reject_other_job
from gossip_hvd.job.environment import variables
from gossip_hvd.settings import setting


def batch(job, hosts=2):
    return {"SLURM_JOB_ID": f"{job}", "SLURM_JOB_NUM_NODES": f"{hosts}"}


def srun(job, step=0, hosts=2, allocated=None):
    sizes = dict.fromkeys(("SLURM_STEP_NUM_NODES", "SLURM_STEP_NUM_TASKS"), f"{hosts}")
    return batch(job, allocated or hosts) | sizes | {"SLURM_STEP_ID": f"{step}"}


def lsf(index):
    return {"LSB_JOBID": "1", "LSB_JOBINDEX": f"{index}", "LSB_MCPU_HOSTS": "a 4 b 4 "}


def may_meet(first, second, own_hosts=1):
    with variables(first):
        ours = read_identity(own_hosts)
    with variables(second):
        theirs = read_identity(own_hosts)
    return reject_other_job(ours, {IDENTITY: theirs}) is None


FOUR = {"GOSSIP_HVD_MACHINES": "4"}
NAMED = {"GOSSIP_HVD_JOB": "bert"}

PAIRS = {
    "one step": (srun(1), srun(1), True),
    "a sweep": (srun(1), srun(2), False),
    "a sweep inside an allocation": (srun(1, 0), srun(1, 1), False),
    "a step for each machine": (srun(1, 0, 1, 2), srun(1, 1, 1, 2), True),
    "a sweep with a step for each machine": (srun(1, 0, 1, 2), srun(2, 1, 1, 2), False),
    "the batch script and a step": (batch(1), srun(1, 0, 1, 2), True),
    "a shell and a step": (srun(1) | {"SLURM_PTY_PORT": "9"}, srun(1, 1, 1, 2), True),
    "two allocations of one host": (srun(1, hosts=1), batch(2, hosts=1), True),
    "two allocations of two hosts": (srun(1) | FOUR, srun(2) | FOUR, True),
    "an allocation and a workstation": (batch(1), {}, True),
    "a complete step and a workstation": (srun(1), {}, False),
    "one name": (srun(1) | NAMED, srun(2) | NAMED, True),
    "one job of LSF": (lsf(1), lsf(1), True),
    "an array of LSF": (lsf(1), lsf(2), False),
}


@pytest.mark.parametrize("case", PAIRS)
def test_a_batch_job_that_has_all_machines_meets_no_other(case) -> None:
    first, second, expected = PAIRS[case]
    assert may_meet(first, second) == may_meet(second, first) == expected


def test_two_allocations_meet_if_each_is_one_site() -> None:
    assert may_meet(srun(1), srun(2), own_hosts=2)


@pytest.mark.parametrize(("hosts", "expected"), [("a\na\n", True), ("a\na\nb\nb\n", False)])
def test_hosts_of_pbs_are_counted_and_not_slots(tmp_path, hosts, expected) -> None:
    (tmp_path / "hosts").write_text(hosts)
    first = {"PBS_JOBID": "1.head", "PBS_NODEFILE": f"{tmp_path}/hosts"}
    assert may_meet(first, first | {"PBS_JOBID": "2.head"}) == expected


def test_any_text_names_a_job() -> None:
    names = ["4711", "lr=0.1", "lr=0.2", "12_3", "1_23", "12[3].head", "9" * 30]
    numbers = [setting("JOB", environ={"GOSSIP_HVD_JOB": name}) for name in names]
    assert numbers[0] == 4711
    assert len(set(numbers)) == len(names)
    assert all(0 < number < 1 << 63 for number in numbers)


MEETS = """
import os
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tools.bare_job import bare_job
from gossip_hvd.anywhere.rendezvous import port
port._needs_the_port = lambda address: True  # as on the first machine; loopback may be a tunnel
port.RELEASE_TIMEOUT = 60.0
with bare_job() as (world, _):
    print("jobs", *gather_values(world, os.environ["SLURM_JOB_ID"], "test"), flush=True)
"""

WAITS = "waiting for another job to end"


@pytest.mark.release
@pytest.mark.slow
def test_two_jobs_at_one_address_take_turns(tmp_path) -> None:
    with Machines(tmp_path) as machines:

        def start(name, job, **settings):
            return machines.start(name, sys.executable, "-c", MEETS, environ=srun(job), **settings)

        a1 = start("a1", 1)
        a1.wait_for("is its own address")
        a2 = start("a2", 2)
        b2 = start("b2", 2, LISTEN=f"{free_port()}")
        for task in (a2, b2):
            task.wait_for(WAITS)
            assert "Slurm job 1.0" in task.text
        b1 = start("b1", 1)
        found = [task.ends().lines("jobs") for task in (a1, b1, a2, b2)]
    assert found == [["jobs 1 1"]] * 2 + [["jobs 2 2"]] * 2


@pytest.mark.release
@pytest.mark.slow
def test_a_running_job_admits_a_replacement_but_no_task_of_a_complete_job(tmp_path) -> None:
    pytest.importorskip("torch")
    program = sys.executable, PROGRAMS / "meeting_job.py", '{"until_return": true}'
    with Machines(tmp_path, ON_NODE_LOSS="continue") as machines:
        a = machines.start("a", *program, environ=srun(1))
        b = machines.start("b", *program, environ=srun(1), LISTEN=f"{free_port()}")
        a.wait_for("trains: 2 ranks")
        foreign = machines.start(
            "x", sys.executable, "-c", MEETS, environ=srun(2), LISTEN=f"{free_port()}"
        )
        spare = machines.start("c", *program, environ=srun(3, hosts=1))
        for task in (foreign, spare):
            task.wait_for(WAITS)
        b.kill()
        assert a.ends().lines("ends") == spare.ends().lines("ends") != []
        assert foreign.process.poll() is None, foreign.text
