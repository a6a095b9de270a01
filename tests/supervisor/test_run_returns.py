"""Under ``run`` a lost machine returns by itself while the job lives, and no longer."""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from contextlib import contextmanager
from importlib.util import find_spec

import pytest
from launch import SLOWER
from ports import free_port
from run_commands import RunMachines

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch"),
    pytest.mark.release,
]

LOOP = """
import os, time
if os.path.exists("broken"):
    raise RuntimeError("a broken disk")
import torch
from gossip_hvd.torch import ddp
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gossip = ddp.attach(model, optimizer, recipe="sparse")
steps = gossip.steps(5 if os.path.exists("../short") else 100_000)
for step in steps:
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    if step == steps.start + 3:
        print("trains as", os.getpid(), flush=True)
    if steps.any(os.path.exists("../finish")):
        break
    time.sleep(0.1)
else:
    raise RuntimeError("a failed upload")
"""

LOST = "Training continues on 1 machine"


@contextmanager
def two_machines(folder, *options_of_b):
    program = "--", sys.executable, "-c", LOOP
    with RunMachines(folder, ON_NODE_LOSS="continue", LOSS_PATIENCE=f"{3 * SLOWER}") as machines:
        a = machines.run("a", *program, LISTEN=machines.settings["MEET"])
        yield a, machines.run("b", *options_of_b, *program, LISTEN=f"127.0.0.1:{free_port()}")


def wait_for_match(machine, pattern, count):
    deadline = time.monotonic() + 90 * SLOWER
    while len(found := re.findall(pattern, machine.text)) < count:
        assert machine.process.poll() is None, machine.text
        assert time.monotonic() < deadline, machine.text
        time.sleep(0.05)
    return found[count - 1]


def pid_of_start(machine, count):
    return int(wait_for_match(machine, r"trains as (\d+)\n", count))


def silence_until_lost(pid, survivor):
    losses = survivor.text.count(LOST)
    os.kill(pid, signal.SIGSTOP)
    wait_for_match(survivor, LOST, losses + 1)
    os.kill(pid, signal.SIGCONT)


def test_the_first_machine_returns_to_its_role_and_outages_use_up_no_restart(tmp_path):
    with two_machines(tmp_path, "--restart", "1") as (a, b):
        os.kill(pid_of_start(a, 1), signal.SIGKILL)
        pid_of_start(a, 2)
        for start in (1, 2):
            silence_until_lost(pid_of_start(b, start), a)
        pid_of_start(b, 3)
        (tmp_path / "finish").touch()
        for one in (a, b):
            assert "A machine was away for " in one.ends().text.splitlines()[-1]
    assert "(restart 1 of 3)" in a.text
    assert "(restart 1 of 1)" not in b.text


def test_a_program_that_keeps_failing_is_given_up_and_nobody_waits_for_an_ended_job(tmp_path):
    with two_machines(tmp_path) as (a, b):
        pid = pid_of_start(b, 1)
        (tmp_path / "b" / "broken").touch()
        silence_until_lost(pid, a)
        assert b.ends(well=False, limit=120).text.count("Traceback") == 1 + 3
        os.kill(pid_of_start(a, 1), signal.SIGKILL)
        assert a.ends(well=False).process.returncode == 137
        assert "the job has ended on the other machines" in a.text


def test_a_failure_after_the_training_does_not_repeat_it(tmp_path):
    (tmp_path / "short").touch()
    with two_machines(tmp_path) as both:
        for one in both:
            assert "a failed upload" in one.ends(well=False).text
            assert "restart" not in one.text


ENDS_IN_TRAINING = """
import sys, torch
from gossip_hvd.torch import ddp
print("has", "started", flush=True)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in ddp.attach(model, optimizer, method="allreduce").steps(20):
    model(torch.randn(4, 2)).mean().backward()
    optimizer.step()
    if step == 3 and sys.argv[1] == "exits":
        sys.exit(42)
    if step == 9:
        raise FloatingPointError
"""


@pytest.mark.parametrize(
    ("settings", "last_error"),
    [
        ({"ON_NODE_LOSS": "continue"}, "FloatingPointError"),
        ({"MEET_TIMEOUT": f"{10 * SLOWER}"}, "the lost machine has not returned"),
    ],
    ids=["continue", "default"],
)
def test_run_ends_with_the_programs_code_and_repeats_nothing(tmp_path, settings, last_error):
    """Job scripts act on that code. Only a crash beside a job that goes on is restarted."""
    program = "--", sys.executable, "-c", ENDS_IN_TRAINING
    with RunMachines(tmp_path, **settings) as machines:
        a = machines.run("a", *program, "raises", LISTEN=machines.settings["MEET"])
        b = machines.run("b", *program, "exits", LISTEN=f"127.0.0.1:{free_port()}")
        for machine, code in ((a, 1), (b, 42)):
            assert machine.ends(well=False).process.returncode == code
            assert machine.text.count("has started") == 1, machine.text
    assert last_error in a.text
