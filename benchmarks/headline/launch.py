"""Starts one run as a user would, alone or on simulated hosts, and returns its times and losses."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.headline.entrants import RUN, Setting
from benchmarks.headline.tasks import ROUND_TRIP, TASKS, data_file
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import ROOT
from benchmarks.testbed import Testbed
from gossip_hvd.anywhere.sockets.secret import new_secret

TIMEOUT, PORT = 3600.0, 29500

KEEP_MEMORY = {"GLIBC_TUNABLES": "glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=0x400000000"}
"""Lets a process reuse the memory of large tensors, as PyTorch does on a GPU. Otherwise page faults
take a tenth of every entrant's step."""

NAME = os.getenv("HEADLINE_HOSTS", "gh")
"""The prefix of the hosts' names."""


def run_once(setting: Setting, seed: int, first_core: int = 0) -> dict[str, Any]:
    """Return the first host's result, with the seconds of the last host and the mean gauge.

    Args:
        setting: what to train, and how.
        seed: of the first weights, of dropout and of the order of the data.
        first_core: the index of the first host's core; the second host has the next one.

    Raises:
        ContenderError: if a host fails, or the run takes longer than ``TIMEOUT``.
    """
    hosts = len(setting.slowness)
    cores = sorted(os.sched_getaffinity(0))
    environ = _environment(setting)
    program = _program(setting, seed)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = stack.enter_context((folder / "log").open("w"))
        bed = stack.enter_context(_testbed(setting)) if hosts > 1 else None
        program.append(f"--began={time.monotonic()}")
        started = []
        for host in range(hosts):
            core = cores[(first_core + host) % len(cores)]
            own = [f"--host={host}", f"--output={folder / f'{host}'}"]
            command = ["taskset", "--cpu-list", f"{core}", *program, *own]
            command = bed.command(command, bed.hosts[host]) if bed else command
            started.append(subprocess.Popen(command, env=environ, cwd=ROOT, stdout=log, stderr=log))
            stack.callback(started[-1].kill)
        statuses = _wait_for(started)
        output = (folder / "log").read_text()
        if statuses != [0] * hosts:
            raise ContenderError(f"{setting}: exit statuses {statuses}\n{output[-8000:]}")
        results = [json.loads(path.read_text()) for path in sorted(folder.glob("*/result.json"))]
    for line in dict.fromkeys(output.splitlines()):
        if "gossip_hvd:" in line:
            print(line, flush=True)
    seconds = max(one["seconds"] for one in results)
    gauge = statistics.fmean(one["gauge"] for one in results if one["gauge"])
    return dict(results[0], seconds=seconds, gauge=gauge)


def _program(setting: Setting, seed: int) -> list[str]:
    """Return the command of every host; the model and the data are fetched before a clock runs."""
    task = TASKS[setting.task]
    program = [sys.executable, "-m", "benchmarks.headline.program", json.dumps(asdict(setting))]
    program += [f"--model={task.model()}", f"--data={data_file(task)}", f"--seed={seed}"]
    if setting.way != RUN:
        return program
    run = [sys.executable, "-m", "gossip_hvd", "run", f"--meet={NAME}0:{PORT}", "--same-batch"]
    return [*run, "--", *program]


def _environment(setting: Setting) -> dict[str, str]:
    environ = {**os.environ, **KEEP_MEMORY}
    environ |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "USE_TF": "0"}
    if setting.way == RUN:
        environ["GOSSIP_HVD_SECRET"] = new_secret()
    return environ


def _testbed(setting: Setting) -> Testbed:
    hosts = len(setting.slowness)
    rate = f"{TASKS[setting.task].megabits}mbit"
    return Testbed(hosts, name=NAME, rate=rate, round_trip=ROUND_TRIP)


def _wait_for(started: Sequence[subprocess.Popen[bytes]]) -> list[int | None]:
    """Return the exit statuses when all processes have ended, one has failed, or time is up."""
    deadline = time.monotonic() + TIMEOUT
    while None in (statuses := [one.poll() for one in started]):
        if any(statuses) or time.monotonic() > deadline:
            break
        time.sleep(1)
    return statuses
