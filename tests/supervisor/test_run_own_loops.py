"""Under ``run`` a loop that attaches has a status and can be stopped; any other is stopped."""

from __future__ import annotations

import os
import re
import signal
import sys
from importlib.util import find_spec

import pytest
from launch import PROGRAMS
from machines import torchrun
from ports import free_port
from run_commands import RunMachines

pytestmark = pytest.mark.slow

LOOP = PROGRAMS / "run_loop.py"

needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")


@pytest.mark.release
@needs_torch
def test_a_loop_that_does_not_attach_is_stopped_at_its_first_step_and_not_restarted(tmp_path):
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--restart", "1", "--", *torchrun(1), LOOP).ends(well=False)
    assert a.process.returncode == 2
    assert a.text.count("stopped before the first step of SGD") == 1
    assert "gossip = ddp.attach(model, optimizer)" in a.text
    assert "has stepped" not in a.text


@needs_torch
def test_three_machines_train_a_loop_to_its_end(tmp_path):
    words = "--", sys.executable, LOOP, "attaches", "briefly"
    with RunMachines(tmp_path, MACHINES="3") as machines:
        first = machines.run("a", *words, LISTEN=machines.settings["MEET"])
        first.wait_for("waiting for 2 more")
        others = [machines.run(name, *words, LISTEN=f"127.0.0.1:{free_port()}") for name in "bc"]
        for one in (first, *others):
            assert one.ends().lines("has stepped") == ["has stepped"]
        assert re.search(r"\S+, \S+ and \S+ reach each other", first.text)


@pytest.mark.release
@needs_torch
def test_status_a_rerun_of_the_first_machine_and_stop(tmp_path):
    words = "--status-interval", "1", "--", sys.executable, LOOP, "attaches"
    with RunMachines(tmp_path, ON_NODE_LOSS="continue", EMULATE_LINK="100mbit,30ms") as machines:
        a = machines.run("a", "--restart", "0", *words, LISTEN=machines.settings["MEET"])
        a.wait_for("waiting for 1 more")
        own_port = f"127.0.0.1:{free_port()}"  # Or b might take the port of a.
        b = machines.run("b", "--restart", "1", *words, LISTEN=own_port)
        status = machines.status("b", lambda one: len(one["machines"]) == 2 and one["speedup"])
        assert status["state"] == "training"
        for one in status["machines"]:
            assert one["step"] > 0
            assert 0 <= one["waiting"] <= 1
            assert one["round_trip_ms"] >= 30
        machines.status("a", lambda status: all(m["mbit_per_second"] for m in status["machines"]))
        assert "round trip" in machines.type("a", "status")[1]
        a.wait_for("% waiting")

        os.kill(int(a.lines("pid")[0].split()[1]), signal.SIGKILL)
        assert a.ends(well=False).process.returncode == 137
        machines.status("b", lambda status: len(status["machines"]) == 1)
        a = machines.run("a", *words, LISTEN=machines.settings["MEET"])
        a.wait_for("has joined the running job")
        assert "this machine reaches" in a.text

        code, text = machines.type("a", "stop", "--no-wait")
        assert (code, "All machines" in text) == (0, True)
        for one in (a, b):
            assert one.ends(well=False).process.returncode == 143
            assert one.lines("saves") == ["saves"]
            assert "To resume, type the same command on all machines." in one.text
        assert "started again" not in b.text


@pytest.mark.release
@needs_torch
def test_options_that_the_scripts_own_attach_overrules_are_named(tmp_path):
    words = "--recipe", "sparse", "--compression-ratio", "50", "--", sys.executable, LOOP
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", *words, "attaches", "briefly").ends()
    assert "run was given compression_ratio=50" in a.text
