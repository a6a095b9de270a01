"""Trains on hosts of the testbed and causes faults: `python -m benchmarks.churn --minutes 30`."""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks.churn.plot import plot
from benchmarks.churn.summary import summarize
from benchmarks.race.saving import add_save
from benchmarks.testbed import Sites, Testbed, exit_on_sigterm, site_sizes
from gossip_hvd.anywhere.rendezvous.launching.launch import INCOMPLETE
from gossip_hvd.anywhere.sockets.secret import new_secret

PROGRAM, ATTACHED = (Path(__file__).with_name(name) for name in ("training.py", "attached.py"))

FAULTS = ("kill", "stop", "cut")
"""``kill``: all processes of a node get SIGKILL. ``stop``: they get SIGSTOP, and later SIGCONT.
``cut``: the link of the host is off for some time."""

FAULT_SECONDS = (8.0, 20.0)
"""A node is stopped or disconnected for a time in this range. The others exclude it earlier."""

OF_A_SITE = ("kill site", "cut uplink")
"""Further faults with sites: ``kill`` on all hosts of a site, and its uplink off for some time."""

SITE_FAULT_SECONDS = (30.0, 45.0)
"""With sites a fault lasts longer, so that a site trains without its host before that returns."""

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
        self._sites, self._kinds = bed.sites, itertools.cycle((*reversed(FAULTS), *OF_A_SITE))
        # When a fault ends, its kind and its host.
        self._current: list[tuple[float, str, str]] = []
        self.write("look")

    def write(self, what: str, **more: Any) -> None:
        """Write a line with the time."""
        self._file.write(json.dumps({"time": time.time(), "what": what, **more}) + "\n")
        self._file.flush()

    def run(self, job: subprocess.Popen[bytes] | Machines, until: float) -> None:
        """Cause faults until the given time, or until the job ends."""
        next_fault = time.time() + self._draw.uniform(0.5, 1.5) * self._interval
        while time.time() < until and job.poll() is None:
            time.sleep(1.0)
            self.write("look")
            self._end_faults(time.time())
            if self._sites and not all(map(self._trains, self._bed.hosts)):
                # One fault at a time: some site must keep the state.
                next_fault = max(next_fault, time.time() + RECENT)
            if time.time() > next_fault:
                next_fault += self._draw.uniform(0.5, 1.5) * self._interval
                self._cause_site_fault() if self._sites else self._cause_fault()
        self._end_faults(float("inf"))

    def _cause_fault(self) -> None:
        """Cause a fault on one host, if at least two others train."""
        training = [host for host in self._bed.hosts if self._trains(host)]
        if len(training) < 3:
            return
        host, what = self._draw.choice(training), self._draw.choice(FAULTS)
        self._begin(what, [host], self._draw.uniform(*FAULT_SECONDS))

    def _cause_site_fault(self) -> None:
        """Cause each kind of fault in turn; of two sites the first is never lost as a whole."""
        what, victims = next(self._kinds), []
        for host in self._bed.hosts:
            site = self._sites[self._site_of(host)]
            hosts = site if what in OF_A_SITE else [host]
            if not (len(self._sites) == 2 and hosts == self._sites[0]):
                victims.append(hosts)
        self._begin(what, self._draw.choice(victims), self._draw.uniform(*SITE_FAULT_SECONDS))

    def _site_of(self, host: str) -> int:
        return next(number for number, site in enumerate(self._sites) if host in site)

    def _begin(self, what: str, hosts: list[str], seconds: float) -> None:
        self.write(what, host=hosts[0], others=hosts[1:])
        print(what, *hosts, file=sys.stderr)
        if what == "cut":
            self._bed.cut(hosts[0])
        elif what == "cut uplink":
            self._bed.cut_uplink(self._site_of(hosts[0]))
        else:
            for host in hosts:
                self._signal(host, signal.SIGSTOP if what == "stop" else signal.SIGKILL)
        if not what.startswith("kill"):
            self._current.append((time.time() + seconds, what, hosts[0]))

    def _end_faults(self, now: float) -> None:
        """End the faults whose time is over."""
        for fault in [fault for fault in self._current if fault[0] <= now]:
            self._current.remove(fault)
            _, what, host = fault
            self.write("return", host=host)
            if what == "cut":
                self._bed.mend(host)
            elif what == "cut uplink":
                self._bed.mend_uplink(self._site_of(host))
            else:
                self._signal(host, signal.SIGCONT)

    def _trains(self, host: str) -> bool:
        """Whether the node on a host takes steps and has no fault now."""
        return all(host != other for _, _, other in self._current) and any(self._last_steps(host))

    def _last_steps(self, host: str) -> Iterator[dict[str, Any]]:
        """The line of the last step of each rank that trains on a host."""
        for path in self._folder.glob(f"{host}-*.jsonl"):
            pid = int(path.stem.rpartition("-")[2])
            recent = time.time() - path.stat().st_mtime < RECENT
            if recent and pid in self._bed.pids(host):
                steps = [line for line in path.read_text().split("\n")[:-1] if '"loss"' in line]
                yield from map(json.loads, steps[-1:])

    def _signal(self, host: str, number: signal.Signals) -> None:
        for pid in self._bed.pids(host):
            with suppress(ProcessLookupError):
                os.kill(pid, number)


class Machines:
    """Runs one command on every host, and starts it again there when it has failed.

    It has the methods of ``subprocess.Popen`` that the driver uses.
    """

    def __init__(self, commands: list[list[str]], until: float, **options: Any) -> None:
        self._until, self._options = until, options
        self._running = [subprocess.Popen(command, **options) for command in commands]

    def poll(self) -> int | None:
        """Return the best exit code once all have ended, and start failed ones again till then."""
        for i, process in enumerate(self._running):
            if process.poll() and time.time() < self._until:
                self._running[i] = subprocess.Popen(process.args, **self._options)
        codes = [process.poll() for process in self._running]
        return None if None in codes else min(abs(code or 0) for code in codes)

    def wait(self, timeout: float) -> int:
        """Wait for all; returns 0 if one has come to the end of the program."""
        return min(abs(process.wait(timeout)) for process in self._running)

    def kill(self) -> None:
        """Kill all commands."""
        for process in self._running:
            process.kill()


def on_the_switch(bed: Testbed) -> list[str]:
    """The start of a command that runs between the sites, and reaches their hosts by name."""
    switch, names = f"{bed.name}-switch", Path("/etc/netns")
    address = bed.subnet.replace(".0/", ".1/")
    subprocess.run(["ip", "-n", switch, "addr", "add", address, "dev", "br0"], check=True)
    shutil.copytree(names / bed.hosts[0], names / switch)
    return ["ip", "netns", "exec", switch]


def main() -> int:
    """Run the job with its faults, and print the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.churn", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0, help="how long to train (30)")
    parser.add_argument("--seed", type=int, default=1, help="decides the faults (1)")
    parser.add_argument("--hosts", type=int, default=4, help="hosts, with one node on each (4)")
    parser.add_argument("--sites", type=site_sizes, help="hosts of each site instead, such as 2+3")
    parser.add_argument("--ranks", type=int, default=1, help="ranks of each host (1)")
    parser.add_argument("--rate", type=float, default=120.0, help="faults in an hour (120)")
    parser.add_argument("--link", default="200mbit", help="rate of a link or uplink (200mbit)")
    parser.add_argument(
        "--patience", type=float, default=1.0, help="seconds that a node may be silent (1)"
    )
    parser.add_argument(
        "--out", type=Path, help="folder for the files of the run; by default a new one"
    )
    parser.add_argument(
        "--recipe", default="", help="accurate, sparse or diloco; by default crossover"
    )
    parser.add_argument("--round-trip", type=float, help="milliseconds between two hosts")
    parser.add_argument(
        "--meet",
        action="store_true",
        help="a torchrun on each host, in place of launch and Horovod",
    )
    add_save(parser, "churn")
    asked = parser.parse_args()
    if asked.meet and asked.sites:
        parser.error("--meet has no sites")
    exit_on_sigterm()
    folder = asked.out or Path(tempfile.mkdtemp(prefix="churn-"))
    folder.mkdir(parents=True, exist_ok=True)
    links: dict[str, Any] = (
        {"sites": Sites(asked.sites, asked.link, asked.round_trip)}
        if asked.sites
        else {"hosts": asked.hosts, "rate": asked.link, "round_trip": asked.round_trip}
    )
    with Testbed(name="churn", network=78, **links) as bed:
        churn = Churn(bed, folder, asked.seed, asked.rate)
        until = time.time() + 60 * asked.minutes
        launch = [*(sys.executable, "-m", "gossip_hvd", "launch", "--restart", "1000")]
        launch += ["--hosts", ",".join(bed.hosts), "--ranks", str(asked.ranks)]
        if asked.sites:
            launch = [*on_the_switch(bed), *launch, "--sites", bed.declaration]
        arguments = [str(folder), str(until), *filter(None, [asked.recipe])]
        environ = {**os.environ, **bed.environment(), "OMP_NUM_THREADS": "1"}
        environ["GOSSIP_HVD_LOSS_PATIENCE"] = str(asked.patience)
        environ["PYTHONPATH"] = str(PROGRAM.parents[2])
        with (folder / "output.txt").open("wb") as output:
            options: dict[str, Any] = {"env": environ, "stdout": output, "stderr": output}
            job: subprocess.Popen[bytes] | Machines
            if asked.meet:
                environ["GOSSIP_HVD_MEET"] = f"{bed.hosts[0]}:29500"
                environ["GOSSIP_HVD_SECRET"] = new_secret()
                environ |= {
                    "GOSSIP_HVD_MACHINES": f"{asked.hosts}",
                    "GOSSIP_HVD_MEET_TIMEOUT": "120",
                    "GOSSIP_HVD_ON_NODE_LOSS": "continue",
                }
                torchrun = [
                    "-m",
                    "torch.distributed.run",
                    "--standalone",
                    f"--nproc-per-node={asked.ranks}",
                ]
                words = [*WHILE_STARTING, sys.executable, *torchrun, f"{ATTACHED}", *arguments]
                job = Machines([bed.command(words, host) for host in bed.hosts], until, **options)
            else:
                program = [*WHILE_STARTING, sys.executable, f"{PROGRAM}", *arguments]
                job = subprocess.Popen([*launch, *program], **options)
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
    if asked.save:
        names = "faults", "participation", "efficiency", "hangs", "wrong", "pauses", "returns"
        asked.save.write({name: getattr(found, name) for name in names})
    return 0 if ended and not (found.hangs or found.wrong) else 1


if __name__ == "__main__":
    sys.exit(main())
