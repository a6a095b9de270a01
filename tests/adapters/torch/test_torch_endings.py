"""How a job ends, in both scopes and with every launcher. ``faults.py`` lists single faults."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from launch import HIDDEN, ROOT, SLOWER, Outcome, launch

pytestmark = pytest.mark.slow

TRAIN = """
import os, sys, threading, time
import quick_torch, torch
import gossip_hvd.torch as hvd
def train(steps, at=None, fault=None, rank=1, method="gossip", **init):
    hvd.init(**init)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 2)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), method=method)
    for step in range(steps):
        if step == at and hvd.rank() == rank:
            print("fault at", time.time(), flush=True)
            fault()
        optimizer.zero_grad()
        model(torch.ones(4, 3)).sum().backward()
        optimizer.step()
        time.sleep(0.005)
def refuse():
    raise LookupError("the data of rank one is gone")
"""

STALL = {
    "GOSSIP_HVD_STALL_TIMEOUT": f"{2 * SLOWER}",
    "GOSSIP_HVD_SHUTDOWN_TIMEOUT": f"{4 * SLOWER}",
}
LONG_TIMEOUT = {"GOSSIP_HVD_STALL_TIMEOUT": "300"}
ONLY_TORCH = {"GOSSIP_TESTS_HIDDEN": " ".join([*HIDDEN, "tensorflow"])}
"""``horovodrun`` would import TensorFlow twice, to ask how Horovod was built."""
AT_ONCE = 15.0 * SLOWER
"""The largest number of seconds between the fault of one rank and the end of the job."""

EVERYWHERE = "node_size=1", "node_size=2", "node_size=2, horovod_scope='world'"


def seconds_after_fault(outcome: Outcome, ended: float) -> float:
    out = re.sub(
        r"\[\d+,\d+\]<stdout>:", "", outcome.out
    )  # `horovodrun` puts these tags before each line
    moments = re.findall(r"fault at ([0-9.]+)", out)
    assert moments, outcome.text
    return ended - float(moments[0])


def ends(body: str, ranks: int = 2, **options: object) -> Outcome:
    """Launch a job; check that it ends by itself with an error, and that no process remains."""
    import time

    outcome = launch(TRAIN + body, ranks, limit=100, **options)  # type: ignore[arg-type]
    after = seconds_after_fault(outcome, time.time())
    assert outcome.code is not None, f"the job was killed at the time limit\n{outcome.text}"
    assert outcome.code != 0, outcome.text
    assert outcome.left == ()
    limits = 24 * SLOWER if options.get("environ") is STALL else 0
    assert after < AT_ONCE + limits, after
    return outcome


@pytest.mark.extended
@pytest.mark.parametrize("init", EVERYWHERE)
def test_one_rank_that_raises_ends_the_job(init: str) -> None:
    outcome = ends(f"train(4000, 20, refuse, {init})", 3, environ=LONG_TIMEOUT)
    assert "gossip_hvd: rank 1 raised; the job ends." in outcome.err
    assert "LookupError: the data of rank one is gone" in outcome.err
    assert ", in refuse" in outcome.err
    first = outcome.err.index("LookupError")
    assert "Error" not in outcome.err[: outcome.err.index("Traceback")]
    assert first > outcome.err.index("Traceback")


@pytest.mark.release
def test_one_rank_that_raises_ends_a_job_of_horovodrun() -> None:
    outcome = ends(
        "train(4000, 20, refuse, node_size=2)",
        3,
        environ=LONG_TIMEOUT | ONLY_TORCH,
        launcher="horovodrun",
    )
    assert "LookupError: the data of rank one is gone" in outcome.text


def test_one_rank_that_raises_before_training_ends_the_job() -> None:
    body = "hvd.init(node_size=1)\nprint('fault at', time.time(), flush=True)\n"
    outcome = ends(body + "hvd.rank() == 1 and refuse()\nhvd.barrier()", environ=LONG_TIMEOUT)
    assert "LookupError" in outcome.err


@pytest.mark.release
def test_a_program_that_continues_after_a_refused_init_ends_normally() -> None:
    program = """
import atexit, os, time
atexit.register(time.sleep, 1)  # Python still runs when MPI has ended.
import quick_torch
import gossip_hvd.torch as hvd
try:
    hvd.init(node_size=1 + int(os.getenv("PMIX_RANK", os.getenv("PMI_RANK"))))
except hvd.ConfigError:
    print("refused")
"""
    outcome = launch(program, 2, cold=True)
    assert (outcome.code, outcome.left) == (0, ()), outcome.text
    assert outcome.out.count("refused") == 2


@pytest.mark.release
@pytest.mark.parametrize("scope", ["node", "world"])
def test_a_rank_that_keeps_its_node_waiting_ends_the_job(scope: str) -> None:
    body = f"train(4000, 20, lambda: time.sleep(60), node_size=2, horovod_scope={scope!r})"
    outcome = ends(body, 3, environ=STALL)
    assert "StallError" in outcome.err
    assert "GOSSIP_HVD_SHUTDOWN_TIMEOUT" in outcome.err, "the limit for a rank that is busy"


@pytest.mark.extended
def test_a_loss_that_no_rank_of_a_node_reports_is_an_error() -> None:
    body = """
hvd.init(node_size=2)
model = torch.nn.Linear(3, 2)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), method="gossip_aga")
if hvd.rank() < 2:
    optimizer.gossip.report_loss(1.0)
print('fault at', time.time(), flush=True)
model(torch.ones(4, 3)).sum().backward()
optimizer.step()
"""
    outcome = ends(body, 3, environ=LONG_TIMEOUT)
    assert "ConfigError" in outcome.err
    assert "needs the loss: call optimizer.gossip.report_loss(loss) before backward" in outcome.err


@pytest.mark.release
def test_a_parameter_that_only_one_rank_has_unfrozen_is_named() -> None:
    body = """
hvd.init(node_size=2)
model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 2))
model[0].weight.requires_grad_(False)
optimizer = hvd.DistributedOptimizer(
    torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters(), method='gossip')
for step in range(2):
    if step == 1 and hvd.rank() == 3:
        model[0].weight.requires_grad_(True)
        print('fault at', time.time(), flush=True)
    optimizer.zero_grad()
    model(torch.ones(4, 3)).sum().backward()
    optimizer.step()
"""
    outcome = ends(body, 4, environ={**STALL, "GOSSIP_HVD_STALL_WARNING": "2"})
    assert "parameters that require gradients (rank 3 now trains '0.weight')" in outcome.err


@pytest.mark.extended
def test_mpi_without_threads_is_refused() -> None:
    program = """
import mpi4py
mpi4py.rc.thread_level = "serialized"
from mpi4py import MPI
import quick_torch
import gossip_hvd.torch as hvd
try:
    hvd.init()
except hvd.ConfigError as error:
    assert "MPI_THREAD_MULTIPLE" in str(error), error
    print("refused")
"""
    outcome = launch(program, 2, cold=True)
    assert (outcome.code, outcome.out.count("refused"), outcome.left) == (0, 2, ()), outcome.text


@pytest.mark.release
def test_a_job_without_shutdown_ends_normally() -> None:
    program = TRAIN + "train(20, node_size=1)\nprint(f'end {hvd.rank()}')"
    for launcher, ranks in (("mpirun", 3), ("horovodrun", 2), ("python", 1)):
        outcome = launch(program, ranks, launcher=launcher, cold=True, environ=ONLY_TORCH)
        assert outcome.code == 0, outcome.text
        assert all(f"end {rank}" in outcome.out for rank in range(ranks))
        assert outcome.left == ()
        assert "Traceback" not in outcome.text


def modules(program: str) -> set[str]:
    code = f"import sys, json\n{program}\nprint(json.dumps(sorted(sys.modules)))"
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        cwd=Path(ROOT),
        capture_output=True,
        text=True,
        check=True,
        timeout=120 * SLOWER,
    )
    return set(json.loads(done.stdout.splitlines()[-1]))


HEAVY = {"torch", "tensorflow", "keras", "horovod", "mpi4py", "mpi4py.MPI"}


def test_importing_the_package_loads_no_framework() -> None:
    assert not modules("import gossip_hvd") & HEAVY


@pytest.mark.extended
def test_importing_the_adapter_starts_no_mpi_and_no_tensorflow() -> None:
    loaded = modules("import gossip_hvd.torch as hvd\nassert not hvd.is_initialized()")
    assert {"torch", "horovod.torch"} <= loaded
    assert not loaded & {"tensorflow", "keras", "horovod.tensorflow", "mpi4py.MPI"}
