"""Starts the program as a user would: alone, or under ``run`` on simulated hosts."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.headline.entrants import MEGABITS, ROUND_TRIP
from benchmarks.headline.task import data_file, model_folder
from benchmarks.headline.whole_run import KEEP_MEMORY, NAME, PORT, wait_for
from benchmarks.race.launch import ContenderError
from benchmarks.race.saving import ROOT
from benchmarks.testbed import Testbed
from gossip_hvd.transport.sockets.secret import new_secret


class Entrant(NamedTuple):
    """What is trained, and for each host how many times as long it needs for any computation."""

    lora: bool
    slowness: tuple[int, ...]


ENTRANTS = {
    "all weights, one machine": Entrant(lora=False, slowness=(1,)),
    "all weights, two hosts": Entrant(lora=False, slowness=(1, 1)),
    "LoRA, one machine": Entrant(lora=True, slowness=(1,)),
    "LoRA, two hosts": Entrant(lora=True, slowness=(1, 1)),
    "LoRA, two hosts, one at ⅓ speed": Entrant(lora=True, slowness=(1, 3)),
}


def run_once(entrant: Entrant, steps: int, seed: int, first_core: int = 0) -> dict[str, Any]:
    """Return the first host's result, with the seconds of the host that ends last.

    Raises:
        ContenderError: if a host fails.
    """
    hosts = len(entrant.slowness)
    cores = sorted(os.sched_getaffinity(0))
    environ = {**os.environ, **KEEP_MEMORY, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    environ |= {"USE_TF": "0", "GOSSIP_HVD_SECRET": new_secret()}
    program = [sys.executable, "-m", "benchmarks.same_batch.fine_tune", f"--steps={steps}"]
    program += [f"--model={model_folder()}", f"--data={data_file()}", f"--seed={seed}"]
    if entrant.lora:
        program.append("--lora")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        log = stack.enter_context((folder / "log").open("w"))
        bed = None
        if hosts > 1:
            link: dict[str, Any] = {"rate": f"{MEGABITS}mbit", "round_trip": ROUND_TRIP}
            bed = stack.enter_context(Testbed(hosts, name=NAME, **link))
            run = [sys.executable, "-m", "gossip_hvd", "run", f"--meet={NAME}0:{PORT}"]
            program = [*run, "--same-batch", "--", *program]
        program.append(f"--began={time.monotonic()}")
        started = []
        for host, slowness in enumerate(entrant.slowness):
            core = cores[(first_core + host) % len(cores)]
            own = [f"--output={folder / f'{host}'}", f"--slowness={slowness}"]
            command = ["taskset", "--cpu-list", f"{core}", *program, *own]
            command = bed.command(command, bed.hosts[host]) if bed else command
            started.append(subprocess.Popen(command, env=environ, cwd=ROOT, stdout=log, stderr=log))
            stack.callback(started[-1].kill)
        ends = wait_for(started)
        output = (folder / "log").read_text()
        if ends != [0] * hosts:
            raise ContenderError(f"{entrant}: exit statuses {ends}\n{output[-8000:]}")
        print(*(line for line in output.splitlines() if "gossip_hvd:" in line), sep="\n")
        results = [
            json.loads((folder / f"{host}/result.json").read_text()) for host in range(hosts)
        ]
        return dict(results[0], seconds=max(one["seconds"] for one in results))
