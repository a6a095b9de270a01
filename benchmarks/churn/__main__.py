"""Trains on hosts of the testbed and causes faults: `python -m benchmarks.churn --minutes 30`."""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.churn.plot import plot
from benchmarks.churn.summary import summarize
from benchmarks.testbed import Testbed, exit_on_sigterm
from gossip_hvd.elastic.launching.launch import INCOMPLETE

PROGRAM = Path(__file__).with_name("training.py")

FAULTS = ("kill", "stop", "cut")
"""``kill``: all processes of a node get SIGKILL. ``stop``: they get SIGSTOP, and later SIGCONT.
``cut``: the link of the host is off for some time."""

FAULT_SECONDS = (8.0, 20.0)
"""A node is stopped or disconnected for a time in this range. The others exclude it earlier."""

WHILE_STARTING = ("nice", "-n", "15")
"""A node that starts on a cluster takes no processor time from the others. Here all nodes share one
machine, so a node has a low priority until it connects to the others."""

RECENT = 5.0
"""A node counts as training if it has written a line in the last seconds."""

END_LIMIT = 300.0
"""Seconds. If the job has not ended so long after the training time, it has hung."""


class Churn:
    """Causes the faults of a run, and writes them to ``driver.jsonl``.

    Args:
        bed: the hosts.
        folder: for the files of the run.
        seed: decides the kind, the host and the time of each fault.
        rate: faults in an hour, on average.
    """

    def __init__(self, bed: Testbed, folder: Path, seed: int, rate: float) -> None:
        self._bed, self._draw, self._interval = bed, random.Random(seed), 3600.0 / rate
        self._file = (folder / "driver.jsonl").open("a")
        self._folder = folder
        # When a fault ends, its kind and its host.
        self._current: list[tuple[float, str, str]] = []
        self.write("look")

    def write(self, what: str, **more: Any) -> None:
        """Write a line with the time."""
        self._file.write(json.dumps({"time": time.time(), "what": what, **more}) + "\n")
        self._file.flush()

    def run(self, job: subprocess.Popen[bytes], until: float) -> None:
        """Cause faults until the given time, or until the job ends."""
        next_fault = time.time() + self._draw.uniform(0.5, 1.5) * self._interval
        while time.time() < until and job.poll() is None:
            time.sleep(1.0)
            self.write("look")
            self._end_faults(time.time())
            if time.time() > next_fault:
                next_fault += self._draw.uniform(0.5, 1.5) * self._interval
                self._cause_fault()
        self._end_faults(float("inf"))

    def _cause_fault(self) -> None:
        """Cause a fault on one host, if at least two others train."""
        training = [host for host in self._bed.hosts if self._trains(host)]
        if len(training) < 3:
            return
        host, what = self._draw.choice(training), self._draw.choice(FAULTS)
        seconds = self._draw.uniform(*FAULT_SECONDS)
        self.write(what, host=host)
        print(f"{what} {host}", file=sys.stderr)
        if what == "cut":
            self._bed.cut(host)
        else:
            self._signal(host, signal.SIGKILL if what == "kill" else signal.SIGSTOP)
        if what != "kill":
            self._current.append((time.time() + seconds, what, host))

    def _end_faults(self, now: float) -> None:
        """End the faults whose time is over."""
        for fault in [fault for fault in self._current if fault[0] <= now]:
            self._current.remove(fault)
            _, what, host = fault
            self.write("return", host=host)
            if what == "cut":
                self._bed.mend(host)
            else:
                self._signal(host, signal.SIGCONT)

    def _trains(self, host: str) -> bool:
        """Whether the node on a host takes steps and has no fault now."""
        if any(host == other for _, _, other in self._current):
            return False
        for path in self._folder.glob(f"{host}-*.jsonl"):
            pid = int(path.stem.rpartition("-")[2])
            recent = time.time() - path.stat().st_mtime < RECENT
            if recent and pid in self._bed.pids(host) and '"step"' in path.read_text():
                return True
        return False

    def _signal(self, host: str, number: signal.Signals) -> None:
        for pid in self._bed.pids(host):
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def main() -> int:
    """Run the job with its faults, and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.churn", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0, help="how long to train (30)")
    parser.add_argument("--seed", type=int, default=1, help="decides the faults (1)")
    parser.add_argument("--hosts", type=int, default=4, help="hosts, with one node on each (4)")
    parser.add_argument("--ranks", type=int, default=1, help="ranks of each node (1)")
    parser.add_argument("--rate", type=float, default=120.0, help="faults in an hour (120)")
    parser.add_argument("--link", default="200mbit", help="rate of each host's link (200mbit)")
    parser.add_argument(
        "--patience", type=float, default=1.0, help="seconds that a node may be silent (1)"
    )
    parser.add_argument(
        "--out", type=Path, help="folder for the files of the run; by default a new one"
    )
    parser.add_argument("--recipe", default="", help="such as accurate; by default crossover")
    parser.add_argument("--round-trip", type=float, help="milliseconds between two hosts")
    asked = parser.parse_args()
    exit_on_sigterm()
    folder = asked.out or Path(tempfile.mkdtemp(prefix="churn-"))
    folder.mkdir(parents=True, exist_ok=True)
    with Testbed(
        asked.hosts, asked.link, name="churn", network=78, round_trip=asked.round_trip
    ) as bed:
        churn = Churn(bed, folder, asked.seed, asked.rate)
        until = time.time() + 60 * asked.minutes
        launch = [*(sys.executable, "-m", "gossip_hvd", "launch", "--restart", "1000")]
        launch += ["--hosts", ",".join(bed.hosts), "--ranks", str(asked.ranks)]
        program = [*WHILE_STARTING, sys.executable, str(PROGRAM), str(folder), str(until)]
        program += filter(None, [asked.recipe])
        environ = {**os.environ, **bed.environment(), "OMP_NUM_THREADS": "1"}
        environ["GOSSIP_HVD_LOSS_PATIENCE"] = str(asked.patience)
        environ["PYTHONPATH"] = str(PROGRAM.parents[2])
        with (folder / "output.txt").open("wb") as output:
            job = subprocess.Popen([*launch, *program], env=environ, stdout=output, stderr=output)
        churn.run(job, until)
        ended = False
        with suppress(subprocess.TimeoutExpired):
            ended = job.wait(END_LIMIT) in (0, INCOMPLETE)  # A node may be down at the end.
        churn.write("look")
        if job.poll() is None:
            job.kill()
    found = summarize(folder, ended=ended)
    plot(found, folder / "churn.png")
    print(f"files: {folder}")
    print(found)
    return 0 if ended and not (found.hangs or found.wrong) else 1


if __name__ == "__main__":
    sys.exit(main())
