"""Runs jobs side by side, each on hosts of its own."""

from __future__ import annotations

import json
import os
import string
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import IO, Any

from benchmarks.race.saving import ROOT
from benchmarks.rough.rows import OPTIONS, Job
from benchmarks.testbed import Testbed, TestbedError
from gossip_hvd.transport.sockets.secret import new_secret

FIRST_NETWORK, FIRST_PORT = 90, 29500


class Hosts:
    """The hosts of one job at a time, on each of which ``machine.py`` waits for orders."""

    def __init__(self, bed: Testbed, machines: list[subprocess.Popen[str]], log: IO[str]) -> None:
        self._first, self._machines, self._log = bed.address(bed.hosts[0]), machines, log
        self._bed, self._runs = bed, 0

    def start(self, job: Job, repeats: int, compute: float, steps: int | None) -> None:
        """Start a job; ``steps``, if given, replaces its number of timed steps."""
        self._runs += 1
        common = {
            "GOSSIP_HVD_MEET": f"{self._first}:{FIRST_PORT + self._runs}",
            "GOSSIP_HVD_MACHINES": f"{len(job.speeds)}",
            "GOSSIP_HVD_SECRET": new_secret(),
            "GOSSIP_HVD_ON_NODE_LOSS": "continue" if job.tolerant else "abort",
        }
        options = dict(OPTIONS[job.option])
        if job.compression_ratio:
            options["compression_ratio"] = job.compression_ratio
        for host, (machine, speed) in enumerate(zip(self._machines, job.speeds, strict=True)):
            order = {
                "variables": common | {"GOSSIP_HVD_SPEED": f"{speed}"}
                if job.declares_speeds
                else common,
                "options": options,
                "steps": steps or job.steps,
                "host": host,
                "speed": speed,
                "repeats": repeats,
                "compute": compute,
                **{name: getattr(job, name) for name in ("spread", "layers", "width", "warm_up")},
            }
            print(json.dumps(order), file=machine.stdin, flush=True)

    def end_warm_up(self, job: Job) -> None:
        """Wait for the end of a job's warm-up, and give its link the rate for the timed steps."""
        self.answers()
        for host in self._bed.hosts if job.later_rate else ():
            self._bed.rate(host, job.later_rate)

    def answers(self) -> list[Any]:
        """Wait for the next answer of each machine.

        Raises:
            TestbedError: with the end of their output, if one has failed.
        """
        lines = [machine.stdout.readline() for machine in self._machines if machine.stdout]
        found = [json.loads(line or "null") for line in lines]
        if None in found:
            self._log.seek(0)
            raise TestbedError(f"a machine has failed:\n{self._log.read()[-4000:]}")
        return found


@contextmanager
def hosts_for(job: Job, place: int) -> Iterator[Hosts]:
    """Make the hosts and the link of a job; jobs that run side by side differ in ``place``."""
    name, network = f"rough{string.ascii_lowercase[place]}", FIRST_NETWORK + place
    with ExitStack() as stack:
        log = stack.enter_context(tempfile.TemporaryFile("a+"))
        bed = stack.enter_context(Testbed(len(job.speeds), name=name, network=network, **job.link))
        environ = {**os.environ, **bed.environment(), "OMP_NUM_THREADS": "1"}
        environ["PYTHONPATH"] = f"{ROOT}"
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        program = [sys.executable, "-m", "benchmarks.rough.machine"]
        machines = [
            stack.enter_context(
                subprocess.Popen(bed.command(program, host), env=environ, text=True, **pipes)
            )
            for host in bed.hosts
        ]
        stack.callback(bed.down)  # It ends the machines, for which ``Popen`` then waits.
        yield Hosts(bed, machines, log)
