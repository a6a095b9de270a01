"""What the terminals show under ``run``, and what a machine does when the first one goes down."""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from contextlib import suppress
from importlib.util import find_spec

import psutil
import pytest
import warm
from launch import HELPERS, PROGRAMS, ROOT, SLOWER
from machines import torchrun
from run_commands import RunMachines

pytestmark = [pytest.mark.slow, pytest.mark.release]

LEAN = warm.FOR_TRANSFORMERS | {"PYTHONPATH": f"{ROOT}{os.pathsep}{HELPERS / 'lean'}"}

SCREEN = "--recipe", "sparse", "--", sys.executable, PROGRAMS / "run_screen.py"

LOOP = PROGRAMS / "run_loop.py"


def needs_package(name):
    return pytest.mark.skipif(not find_spec(name), reason=f"{name} is not installed")


def free_address():
    """Return one for b to listen at; otherwise it might take the port of a."""
    return RunMachines(ROOT).settings["MEET"]


def start_both(machines, *words, **settings):
    """Start a as the first machine, and then b; neither returns by itself."""
    words = "--restart", "0", *words
    a = machines.run("a", *words, LISTEN=machines.settings["MEET"], **settings)
    a.wait_for("waiting for 1 more")
    return a, machines.run("b", *words, LISTEN=free_address(), **settings)


def switch_off(machine):
    """End all processes as a power cut does, so that none can tell the others."""
    every = psutil.Process(machine.process.pid).children(recursive=True)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for one in every:
            with suppress(psutil.NoSuchProcess):
                one.send_signal(number)
    machine.kill()


def own_lines(machine):
    """Return our lines after the wait for the others; each must begin a line of the terminal."""
    lines = [line for line in re.split(r"[\r\n]", machine.text) if "gossip_hvd: " in line]
    assert all(line.startswith("gossip_hvd: ") for line in lines), lines
    return [line.removeprefix("gossip_hvd: ") for line in lines if "waiting for" not in line]


def saved_by_the_survivor(a, b):
    """Return the step and the path of the checkpoint that b saves when a has gone down."""
    switch_off(a)
    b.ends(well=False)
    step, path = re.search(r"It has saved step (\d+) in (\S+)", b.text).groups()
    assert "Either they have gone down, or" in b.text
    assert "Traceback" not in b.text
    return int(step), path


@needs_package("transformers")
def test_the_lines_of_a_trainer_and_the_checkpoint_of_a_survivor(tmp_path):
    with RunMachines(tmp_path) as machines:
        a, b = start_both(machines, *SCREEN, "transformers", environ=LEAN)
        for one in (a, b):
            one.wait_for("% waiting")
            status = next(line for line in own_lines(one) if "% waiting" in line)
            who, what, adds = own_lines(one)[:3]
            assert "reach each other" in who
            assert what.startswith("Trainer trains 4,160 weights. ")
            assert "16 " in what
            assert adds.startswith(
                "run adds the sparse recipe, whose compression follows the link."
            )
            assert "of host memory" in adds
            assert re.fullmatch(r".* one machine.*; step \d+, \d+% waiting", status)
            assert not re.search(r"\b(node|rank|round)s?\b", who + what + adds + status)
        deadline = time.monotonic() + 30 * SLOWER
        while "gossip/speedup" not in (tmp_path / "a" / "tracked").read_text():
            assert time.monotonic() < deadline
            time.sleep(0.1)
        step, path = saved_by_the_survivor(a, b)
        assert "'loss'" in a.text
        assert "gossip/" not in a.text + b.text

        for name in "ab":
            (tmp_path / name / "last").write_text(f"{step + 60}")
        a, b = start_both(machines, *SCREEN, "transformers", environ=LEAN)
        for one in (a, b):
            one.ends()
            assert f"has trained for {step} steps" in one.text
            assert re.fullmatch(
                r"60 steps in \d[\w ]+ \(one machine: at most about \d[\w ]+ for these samples\)\. "
                "Both "
                r"machines hold the same model\.",
                own_lines(one)[-1],
            )
        assert path in b.text


@needs_package("lightning")
def test_a_survivor_on_lightning_saves_too(tmp_path):
    import torch

    lean = LEAN | {"GOSSIP_TESTS_HIDDEN": f"{LEAN['GOSSIP_TESTS_HIDDEN']} transformers"}
    with RunMachines(tmp_path) as machines:
        a, b = start_both(machines, *SCREEN, "lightning", environ=lean)
        b.wait_for("% waiting")
        assert own_lines(b)[1].startswith("Module trains 4,160 weights. ")
        step, path = saved_by_the_survivor(a, b)
    saved = torch.load(tmp_path / "b" / path, weights_only=False)
    assert saved["global_step"] == step > 0
    assert saved["optimizer_states"][0]["state"]


@needs_package("torch")
def test_after_kill_9_of_the_first_run_the_other_waits_and_saves_at_ctrl_c(tmp_path):
    with RunMachines(tmp_path) as machines:
        a = machines.run(
            "a", "--", sys.executable, LOOP, "attaches", "deaf", LISTEN=machines.settings["MEET"]
        )
        a.wait_for("waiting for 1 more")
        b = machines.run("b", "--", *torchrun(1), LOOP, "attaches", LISTEN=free_address())
        a.wait_for("has stepped")
        a.process.kill()
        b.wait_for("the job waits until the lost machine is started again")
        machines.status("b", lambda status: status["state"] == "waiting")
        assert "does not go on without the lost machine" in machines.type("b", "status")[1]
        b.process.send_signal(signal.SIGINT)
        assert b.ends(well=False).process.returncode == 130
    assert b.lines("saves") == ["saves"] * 2, "after the loss, and at Ctrl-C"
    assert "trains alone" not in b.text
    assert "To resume, type the same command" in own_lines(b)[-1]
    assert "Traceback" not in b.text
