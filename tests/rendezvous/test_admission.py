"""Which outside machines a batch job admits, at its start and while it runs."""

from __future__ import annotations

import sys
from importlib.util import find_spec

import pytest
from machines import Machines
from ports import free_port
from run_commands import RunMachines

from gossip_hvd.anywhere.rendezvous.identity import (
    GRACE_PERIOD,
    IDENTITY,
    Admission,
    read_identity,
    reject_other_job,
    report_mixed_jobs,
    while_running,
    with_partners,
)
from gossip_hvd.job.environment import variables


def slurm(job=None, hosts=0, step=None, tasks=0):
    """The identity of a machine in an allocation of so many hosts; a job has two machines."""
    given = {"JOB_ID": job, "JOB_NUM_NODES": hosts, "STEP_ID": step, "STEP_NUM_NODES": tasks}
    with variables({f"SLURM_{name}": f"{v}" for name, v in given.items() if v is not None}):
        return read_identity(own_hosts=1)


STEP, ALLOCATION, SMALL, WORKSTATION = (1, 2, 0, 2), (1, 2), (2, 1), ()

ARRIVALS = {
    "a workstation beside srun's tasks": (STEP, WORKSTATION, "joins"),
    "a further machine by sbatch": (STEP, SMALL, "joins"),
    "a further machine in the allocation": ((1, 3, 0, 2), (1, 3, 1, 1), "joins"),
    "an allocation with an idle host": (ALLOCATION, SMALL, "starts"),
    "the same, at the other's address": (SMALL, ALLOCATION, "starts"),
    "a sweep": (STEP, (2, 2, 0, 2), "waits"),
    "a sweep in an allocation": (STEP, (1, 2, 1, 2), "waits"),
    "a sweep with a step for each machine": ((1, 2, 0, 1), (2, 2, 1, 1), "waits"),
    "a whole job at a smaller one's address": (SMALL, STEP, "waits"),
}
"""The machine at the address, another one, and whether that starts with it, or may only join."""


def may_meet(ours, theirs):
    answers = reject_other_job(ours, {IDENTITY: theirs}), reject_other_job(theirs, {IDENTITY: ours})
    assert (answers[0] is None) == (answers[1] is None)
    return answers[0] is None


@pytest.mark.parametrize("case", ARRIVALS)
def test_a_batch_job_takes_outside_machines_but_no_other_job(case):
    first, second, outcome = ARRIVALS[case]
    ours, theirs = slurm(*first), slurm(*second)
    assert may_meet(ours, theirs) == (outcome == "starts")
    assert may_meet(while_running(ours, has_place=True), theirs) == (outcome != "waits")


@pytest.mark.parametrize("job", [STEP, ALLOCATION])
def test_a_spare_waits_while_the_job_has_no_place(job):
    assert not may_meet(while_running(slurm(*job), has_place=False), slurm(*SMALL))


def admitted_at(ours, callers):
    """The second at which a machine is first admitted; ``callers`` are those that call in each."""
    now = 0
    admission = Admission(lambda: now)
    for now in range(0, 3600, 3):
        if None in [admission.reject(ours, {IDENTITY: one}) for one in callers(now)]:
            return now
    return None


def test_two_allocations_meet_if_neither_starts_all_machines():
    ours, theirs = slurm(1, 2), slurm(2, 2, 0, 1)
    assert "GOSSIP_HVD_JOB" in Admission().reject(ours, {IDENTITY: theirs})["other job"]
    for job in (ours, while_running(slurm(*STEP), has_place=True)):
        assert admitted_at(job, lambda _: [theirs]) == GRACE_PERIOD
    running = while_running(with_partners(ours, [ours, theirs]), has_place=True)
    assert may_meet(running, slurm(2, 2, 1, 1))  # It returns.
    assert not may_meet(running, slurm(3, 2))


def test_a_sweep_stays_apart_while_one_of_its_jobs_lacks_a_machine():
    ours, first, second = slurm(1, 2, 0, 1), slurm(2, 2, 0, 1), slurm(2, 2, 1, 1)
    assert admitted_at(ours, lambda now: [first, second] if now > 100 else [first]) is None
    task = slurm(2, 2, 0, 2)
    assert admitted_at(ours, lambda _: [task]) is None
    assert admitted_at(slurm(*STEP), lambda _: [first]) is None
    assert admitted_at(while_running(ours, has_place=False), lambda _: [first]) is None


MEETS = """
import os
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tools.bare_job import bare_job
from gossip_hvd.anywhere.rendezvous import identity
identity.GRACE_PERIOD = 0.1
with bare_job() as (world, _):
    print("jobs", *sorted(gather_values(world, os.environ["SLURM_JOB_ID"], "test")), flush=True)
"""


@pytest.mark.extended
@pytest.mark.slow
def test_two_allocations_with_an_idle_host_each_start_one_job(tmp_path):
    with Machines(tmp_path) as machines:

        def start(job, **settings):
            environ = {"SLURM_JOB_ID": job, "SLURM_JOB_NUM_NODES": "2"}
            return machines.start(job, sys.executable, "-c", MEETS, environ=environ, **settings)

        for machine in (start("1"), start("2", LISTEN=f"127.0.0.1:{free_port()}")):
            assert machine.ends().lines("jobs") == ["jobs 1 2"]
            assert "Slurm job 1 and Slurm job 2 train one model" in machine.text


GROWS = """
import torch
import gossip_hvd.torch as hvd
hvd.init()
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

@hvd.elastic.run
def train(state):
    print("trains", flush=True)
    while hvd.size() < 3:
        optimizer.zero_grad()
        model(torch.randn(4, 2)).mean().backward()
        optimizer.step()
        state.commit()

train(hvd.elastic.TorchState(model, optimizer))
print("ends with", hvd.size(), flush=True)
"""


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.skipif(not (find_spec("torch") and find_spec("horovod")), reason="needs Horovod")
def test_a_job_in_an_allocation_grows_by_a_machine_of_another(tmp_path):
    with RunMachines(tmp_path) as machines:

        def start(name, job, hosts, listen):
            environ = {"SLURM_JOB_ID": job, "SLURM_JOB_NUM_NODES": hosts}
            return machines.start(name, sys.executable, "-c", GROWS, environ=environ, LISTEN=listen)

        job = [start("a", "1", "2", machines.settings["MEET"])]
        job.append(start("b", "1", "2", f"127.0.0.1:{free_port()}"))
        job[0].wait_for("trains\n")
        job.append(start("c", "2", "1", f"127.0.0.1:{free_port()}"))
        for machine in reversed(job):
            assert "ends with 3" in machine.ends(limit=20).text
    assert "Slurm job 1 and Slurm job 2 train one model" in job[0].text + job[1].text


def test_an_outside_machine_in_a_complete_batch_job_is_named(capfd):
    for job in ((STEP, STEP), (SMALL, WORKSTATION), (WORKSTATION, WORKSTATION)):
        report_mixed_jobs([slurm(*one) for one in job])
    assert capfd.readouterr().err == ""
    report_mixed_jobs([slurm(*STEP), slurm(*WORKSTATION)])
    assert "Slurm job 1 and a machine outside it train one model" in capfd.readouterr().err
