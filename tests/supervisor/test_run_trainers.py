"""A restarted trainer keeps its trained weights, logs the status, and saves when it is stopped."""

from __future__ import annotations

import os
import signal
import sys
from importlib.util import find_spec

import pytest
import warm
from installed import needs
from launch import HELPERS, PROGRAMS, ROOT, run_cases
from run_commands import RunMachines

from gossip_hvd.anywhere.trainers.automatic.training import MARKER

pytestmark = pytest.mark.slow

PROGRAM = PROGRAMS / "run_trainers.py"

LEAN = warm.FOR_TRANSFORMERS | {"PYTHONPATH": f"{ROOT}{os.pathsep}{HELPERS / 'lean'}"}


def needs_package(name):
    return pytest.mark.skipif(not find_spec(name), reason=f"{name} is not installed")


def assert_resumed_at_step_4(machine):
    machine.wait_for("step 6 ")
    first, again = machine.lines("step 4 ")
    assert first == again, "the same weights"
    assert len(machine.lines("step 3 ")) == 1


def last_step(machine):
    return max(int(line.split()[1]) for line in machine.lines("step "))


@pytest.mark.release
@needs_package("transformers")
def test_a_trainer_under_accelerate_launch(tmp_path):
    command = sys.executable, "-m", "accelerate.commands.launch", "--cpu", PROGRAM, "transformers"
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--restart", "2", "--", *command, environ=LEAN)
        assert_resumed_at_step_4(a)
        step = machines.status("a", lambda one: one["samples_per_second"])["machines"][0]["step"]
        a.wait_for(f"step {step + 3} ")
        assert "The program has ended" in machines.type("a", "stop")[1]
        a.ends()
    last = tmp_path / "a" / "out" / f"checkpoint-{last_step(a) + 1}"
    assert "gossip/machine0/samples_per_second" in (last / "trainer_state.json").read_text()
    assert (tmp_path / "a" / "out" / MARKER).exists(), "so the same command resumes"


@pytest.mark.extended
@needs_package("lightning")
def test_lightning_with_a_data_loader_worker(tmp_path):
    command = sys.executable, PROGRAM, "lightning"
    lean = LEAN | {"GOSSIP_TESTS_HIDDEN": f"{LEAN['GOSSIP_TESTS_HIDDEN']} transformers"}
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--restart", "2", "--", *command, environ=lean)
        assert_resumed_at_step_4(a)
        step = machines.status("a", lambda one: one["samples_per_second"])["machines"][0]["step"]
        a.wait_for(f"step {step + 3} ")
        a.process.send_signal(signal.SIGTERM)
        assert a.ends(well=False).process.returncode == 143
    assert f"the checkpoint of step {last_step(a) + 1} is" in a.text
    logs = tmp_path / "a" / "out" / "lightning_logs" / "version_1" / "metrics.csv"
    assert "gossip/speedup" in logs.read_text()


@pytest.mark.release
@needs("torch", "2.6", "FSDP2")
@needs("transformers", "5.0", "Trainer with FSDP2")
def test_a_trainer_shards_inside_each_machine_and_resumes():
    run_cases("sharded_trainer.py")
