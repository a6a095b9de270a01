"""Starts one run on simulated hosts, as a user would, and returns its times and losses."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.headline.entrants import (
    DILOCO,
    ENTRANTS,
    MEGABITS,
    OURS,
    ROUND_TRIP,
    UNEQUAL,
    Setting,
)
from benchmarks.headline.task import TARGET, check_steps, data_file, model_folder
from benchmarks.race.contenders import TORCHFT
from benchmarks.race.launch import ContenderError, install
from benchmarks.race.saving import ROOT
from benchmarks.testbed import LINK, Testbed
from gossip_hvd.transport.sockets.secret import new_secret

Run = dict[str, Any]
"""The result of ``fine_tune.train``."""

TIMEOUT, PORT = 1800.0, 29500

KEEP_MEMORY = {"GLIBC_TUNABLES": "glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=0x400000000"}
"""Lets a process reuse the memory of large tensors, as PyTorch does on a GPU. Otherwise page faults
take a tenth of every entrant's step."""

NAME = os.getenv("HEADLINE_HOSTS", "gh")
"""The prefix of the hosts' names."""


def transfer_seconds(run: Run) -> float:
    """Return the time in which the link carries the model once each way, in 16 bits a weight."""
    return float(16 * run["weights"] / (MEGABITS * 1e6))


def seconds_to_one_model(run: Run, check: Mapping[str, Any]) -> float:
    """Return the seconds of a check; replicas that differ there would still have to be averaged."""
    return float(check["seconds"] + (0 if check["equal"] else transfer_seconds(run)))


def whole_runs(settings: Sequence[Setting], seed: int, *, to_target: bool = True) -> list[Run]:
    """Make a run of each setting; those of one machine two at a time, each on its own core.

    So both cores are busy for every entrant, and all share the memory's bandwidth alike.
    """
    data_file(), model_folder()
    single = [i for i, one in enumerate(settings) if len(ENTRANTS[one.entrant].slowness) == 1]
    runs: dict[int, Run] = {}

    def one_after_another(indices: Sequence[int], core: int) -> None:
        for i in indices:
            setting = settings[i]
            checks = check_steps(setting.steps) if to_target else [setting.steps]
            runs[i] = whole_run(setting, seed, checks, core)
            print(f"seed {seed}, {setting}: {runs[i]}", flush=True)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(one_after_another, (single[::2], single[1::2]), (0, 1)))
    one_after_another([i for i in range(len(settings)) if i not in single], 0)
    return [runs[i] for i in range(len(settings))]


def whole_run(setting: Setting, seed: int, checks: Sequence[int], first_core: int = 0) -> Run:
    """Train until the first check that reaches the target.

    Args:
        setting: what to train, and how.
        seed: of dropout and of the order of the data.
        checks: the steps after which the model is evaluated.
        first_core: the core of the first host; the second host has the next one.

    Raises:
        ContenderError: if a host fails, or the run takes longer than ``TIMEOUT``.
    """
    entrant, cores = ENTRANTS[setting.entrant], sorted(os.sched_getaffinity(0))
    env = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": LINK}
    env |= KEEP_MEMORY | {"MASTER_ADDR": f"{NAME}0", "MASTER_PORT": f"{PORT}"}
    if setting.entrant == DILOCO:
        env["PYTHONPATH"] = f"{install(*TORCHFT)}"
    program = [sys.executable, "-m", "benchmarks.headline.fine_tune", json.dumps(asdict(setting))]
    program += [f"--model={model_folder()}", f"--data={data_file()}", f"--seed={seed}"]
    program += [f"--target={TARGET}", "--checks", *map(str, checks)]
    if setting.entrant in (OURS, UNEQUAL):
        flags = [f"--{name}={value}" for name, value in setting.options.items()]
        run = [sys.executable, "-m", "gossip_hvd", "run", f"--meet={NAME}0:{PORT}", *flags]
        program, env["GOSSIP_HVD_SECRET"] = [*run, "--", *program], new_secret()
        del env["MASTER_ADDR"], env["MASTER_PORT"]
    link: dict[str, Any] = {"rate": f"{MEGABITS}mbit", "round_trip": ROUND_TRIP}
    with ExitStack() as stack:
        folder, bed = Path(stack.enter_context(tempfile.TemporaryDirectory())), None
        if (hosts := len(entrant.slowness)) > 1:
            bed = stack.enter_context(Testbed(hosts, name=NAME, **link if entrant.limited else {}))
        program += [f"--folder={folder}", f"--began={time.monotonic()}"]
        log, started = stack.enter_context((folder / "log").open("w")), []
        for host in range(hosts):
            core = cores[(first_core + host) % len(cores)]
            command = ["taskset", "--cpu-list", f"{core}", *program, f"--host={host}"]
            if entrant.slowness[host] > 1:
                command = ["env", f"GOSSIP_HVD_SPEED=1/{entrant.slowness[host]}", *command]
            command = bed.command(command, bed.hosts[host]) if bed else command
            started.append(subprocess.Popen(command, env=env, cwd=ROOT, stdout=log, stderr=log))
            stack.callback(started[-1].kill)
        if (ends := wait_for(started)) != [0] * hosts:
            output = (folder / "log").read_text()[-8000:]
            raise ContenderError(f"{setting}: exit statuses {ends}\n{output}")
        return dict(json.loads((folder / "result.json").read_text()))


def wait_for(started: Sequence[subprocess.Popen[bytes]]) -> list[int | None]:
    """Return the exit statuses when all processes have ended, one has failed, or time is up."""
    deadline = time.monotonic() + TIMEOUT
    while None in (ends := [one.poll() for one in started]):
        if any(ends) or time.monotonic() > deadline:
            break
        time.sleep(0.2)
    return ends
