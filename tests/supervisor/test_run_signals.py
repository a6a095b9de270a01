"""A signal reaches the program under ``run`` once, whoever sends it, and a hang-up saves."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import sys
from importlib.util import find_spec

import psutil
import pytest
from launch import ROOT, SLOWER
from run_commands import RUN, RunMachines

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _without_nohup():
    """Children inherit an ignored signal, but no handler."""
    before = signal.signal(signal.SIGHUP, lambda *_: None)
    yield
    signal.signal(signal.SIGHUP, before)


HANDLES = """
import os, signal, time
from gossip_hvd.anywhere.rendezvous.arrival import arrive
from gossip_hvd.anywhere.sockets.communicator import Network
alone = Network.alone()
arrival = arrive(alone, alone.COMM_WORLD, "continue")  # It starts an exit notifier.
for name in "USR1 USR2 TERM HUP ALRM XCPU".split():
    line = f"has {name}\\n".encode()
    signal.signal(signal.Signals["SIG" + name], lambda *_, line=line: os.write(1, line))
print("is running", flush=True)
while True:
    time.sleep(0.05)
"""


@pytest.mark.extended
def test_a_signal_to_every_process_arrives_once_and_ends_none(tmp_path):
    names = ["HUP", "TERM", "USR1", "XCPU"]
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--", sys.executable, "-c", HANDLES)
        a.wait_for("is running\n")
        run = psutil.Process(a.process.pid)
        every = [run, *run.children(recursive=True)]
        assert any("exit_notifier" in one.cmdline()[-1] for one in every)
        for name in names:
            every.reverse()
            for one in every:
                one.send_signal(signal.Signals[f"SIG{name}"])
            a.wait_for(f"has {name}\n")
        run.send_signal(signal.SIGUSR2)  # It is forwarded after all of those.
        a.wait_for("has USR2\n")
        assert a.lines("has") == sorted(f"has {name}" for name in [*names, "USR2"])
        assert all(one.status() != psutil.STATUS_ZOMBIE for one in every)


@pytest.mark.extended
def test_a_signal_to_run_skips_a_launcher_that_it_would_kill(tmp_path):
    launcher = "sh", "-c", '"$@"; exit', "sh"
    with RunMachines(tmp_path, MACHINES="1") as machines:
        a = machines.run("a", "--", *launcher, sys.executable, "-c", HANDLES)
        a.wait_for("is running\n")
        for name in ("ALRM", "USR1"):
            a.process.send_signal(signal.Signals[f"SIG{name}"])
            a.wait_for(f"has {name}\n")
        assert a.lines("has") == ["has ALRM", "has USR1"]


PRINTS = """
import pathlib, time, torch
from gossip_hvd.torch import ddp
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
gossip = ddp.attach(model, optimizer, recipe="sparse")
ddp.on_terminate(pathlib.Path("saved").touch)
for step in gossip.steps(100_000):
    optimizer.zero_grad()
    model(torch.randn(4, 4)).sum().backward()
    optimizer.step()
    print("has stepped", flush=True)
    time.sleep(0.02)
"""


@pytest.mark.release
@pytest.mark.skipif(not find_spec("torch"), reason="needs PyTorch")
def test_a_program_that_prints_in_every_step_saves_when_its_terminal_closes(tmp_path):
    machines = RunMachines(tmp_path, MACHINES="1")
    environ = os.environ | machines.variables("a") | {"PYTHONPATH": f"{ROOT}"}
    environ |= {f"GOSSIP_HVD_{name}": value for name, value in machines.settings.items()}
    ours, theirs = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    command = ["setsid", "--ctty", *RUN, "--", sys.executable, "-c", PRINTS]
    with subprocess.Popen(command, cwd=tmp_path, env=environ, **streams) as run:
        try:
            os.close(theirs)
            shown = b""
            while b"has stepped" not in shown:
                assert select.select([ours], [], [], 60 * SLOWER)[0], shown
                shown += os.read(ours, 4096)
            os.close(ours)
            run.send_signal(signal.SIGHUP)  # as a shell does, besides the kernel
            assert run.wait(60 * SLOWER) == 128 + signal.SIGHUP
        finally:
            run.kill()
    assert (tmp_path / "saved").exists()
