"""Starts programs as machines that meet by address, each a job of its own with its own folder."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import warm
from launch import HELPERS, ROOT, SLOWER
from ports import free_port

from gossip_hvd.anywhere.sockets.secret import new_secret

UNUSED = "matplotlib pandas scipy sklearn datasets"
"""Frameworks import these if they are installed, which would double the time of a start."""


def torchrun(ranks):
    return [
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        f"--nproc-per-node={ranks}",
    ]


def warm_python(server="ddp"):
    """In place of ``sys.executable``, for a program that is not about its imports."""
    return warm.python(server, {})


def warm_torchrun(ranks, server="ddp"):
    """Like ``torchrun``, but the launcher and its ranks are forks that have imported PyTorch."""
    _, *arguments = torchrun(ranks)
    return [*warm_python(), *arguments, "--no-python", *warm_python(server)]


class Machine:
    """A running command; its output goes to a file."""

    def __init__(self, command, folder, environ):
        folder.mkdir(exist_ok=True)
        self._output = folder / f"output-{time.monotonic_ns()}"
        with self._output.open("wb") as file:
            self.process = subprocess.Popen(
                command, cwd=folder, env=environ, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    @property
    def text(self):
        return self._output.read_text(errors="replace")

    def lines(self, start):
        return sorted(line for line in self.text.splitlines() if line.startswith(start))

    def wait_for(self, text, limit=60):
        deadline = time.monotonic() + limit * SLOWER
        while text not in self.text:
            assert self.process.poll() is None or text in self.text, self.text
            assert time.monotonic() < deadline, self.text
            time.sleep(0.05)

    def ends(self, well=True, limit=60):
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(limit * SLOWER)
        assert self.process.returncode is not None, self.text
        assert (self.process.returncode == 0) == well, self.text
        return self

    def kill(self):
        """Kill the launcher and its ranks; their exit notifiers are no children of theirs."""
        if self.process.poll() is None:
            for one in [*psutil.Process(self.process.pid).children(recursive=True), self.process]:
                with suppress(psutil.NoSuchProcess):
                    one.kill()
        self.process.wait()


class Machines:
    """The machines of one job: on this host, or on the hosts of an ``Internet``."""

    def __init__(self, folder: Path, net=None, **settings):
        address = f"127.0.0.1:{free_port()}"
        self.settings = {"MEET": address, "SECRET": new_secret(), "LOSS_PATIENCE": f"{5 * SLOWER}"}
        self.settings |= settings
        self._folder, self._net, self._started = folder, net, []

    def start(self, name, *command, environ=None, **settings):
        paths = os.pathsep.join(map(str, (ROOT, HELPERS, HELPERS / "lean")))
        variables = {**os.environ, "PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
        variables.setdefault("GOSSIP_TESTS_HIDDEN", "" if self._net else UNUSED)
        variables |= environ or {}
        variables["GLOO_SOCKET_IFNAME"] = "lo"
        variables |= {f"GOSSIP_HVD_{key}": v for key, v in (self.settings | settings).items()}
        words = [f"{word}" for word in command]
        words = self._net.command(name, words) if self._net else words
        self._started.append(Machine(words, self._folder / name, variables))
        return self._started[-1]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for machine in self._started:
            machine.kill()
        assert not any(self.settings["SECRET"] in one.text for one in self._started)
