"""Runs one contender on the hosts of the testbed, and collects the times of its ranks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.race.contenders import Contender
from benchmarks.testbed import Testbed
from gossip_hvd.transport.implementations import MPICH_YIELDS

ROOT = Path(__file__).resolve().parents[2]
PEERS = ROOT / "build" / "peers"
"""The folder for other libraries."""


@dataclass(frozen=True)
class Bench:
    """The settings of a race; the defaults are those of the reference benchmark.

    Attributes:
        hosts: number of hosts.
        ranks: number of ranks on each host.
        rate: rate of each host's link; None for no limit.
        nbytes: size of the model in float32.
        compute: seconds of simulated computation in each step.
        steps: number of steps that are measured.
        late: the probability with which a host is late in a step, and by how many seconds.
    """

    hosts: int = 4
    ranks: int = 2
    rate: str | None = "200mbit"
    nbytes: int = 34_000_000
    compute: float = 1.0
    steps: int = 40
    late: tuple[float, float] = (0.0, 0.0)


class ContenderError(RuntimeError):
    """A contender has failed; the message contains the end of its output."""


@dataclass(frozen=True)
class Result:
    """The results of one run of one contender.

    Attributes:
        name: of the contender.
        wall: mean wall-clock seconds of a step on the slowest rank, including the last exchange.
        worst: the longest step of any rank.
        cpu: processor seconds of all ranks together, for one step.
        load: load average of the machine before and after the run.
        overslept: the longest delay with which a sleeping thread woke up, on any host.
        steps: seconds of each step on the slowest rank.
        about: versions of the libraries.
        ranks: the complete results of each rank.
    """

    name: str
    wall: float
    worst: float
    cpu: float
    load: tuple[float, float]
    overslept: float
    steps: list[float]
    about: dict[str, str]
    ranks: list[dict[str, Any]]

    @classmethod
    def of(cls, name: str, ranks: list[dict[str, Any]], load: tuple[float, float]) -> Result:
        """Make the result from what the ranks wrote."""
        slowest = max(ranks, key=lambda r: r["wall"])
        return cls(
            name,
            slowest["wall"],
            max(max(r["steps"]) for r in ranks),
            sum(r["cpu"] for r in ranks),
            load,
            max(r["overslept"] for r in ranks),
            slowest["steps"],
            slowest["about"],
            ranks,
        )


def install(requirement: str) -> Path:
    """Install another library in its own folder, and not in the project's environment."""
    folder = PEERS / requirement.replace("==", "-")
    if not folder.exists():
        PEERS.mkdir(parents=True, exist_ok=True)
        fresh = tempfile.mkdtemp(dir=PEERS)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps"]
        done = subprocess.run(
            [*pip, "--target", fresh, requirement, "loguru>=0.7.3"], capture_output=True, text=True
        )
        if done.returncode:
            shutil.rmtree(fresh)
            raise ContenderError(f"{requirement} cannot be installed:\n{done.stderr[-2000:]}")
        Path(fresh).rename(folder)
    return folder


def launch(
    bed: Testbed,
    bench: Bench,
    contender: Contender,
    extra: tuple[str, ...] = (),
    timeout: float = 600.0,
) -> list[dict[str, Any]]:
    """Run a contender's program on every host; returns the results of each rank.

    Raises:
        ContenderError: if it fails or takes longer than ``timeout`` seconds.
    """
    with tempfile.TemporaryDirectory(prefix="race-") as out:
        command = [
            *_launcher(bed, bench, contender),
            *(sys.executable, "-m", f"benchmarks.race.programs.{contender.program}"),
            *("--out", out, "--steps", str(bench.steps), "--bytes", str(bench.nbytes)),
            *("--compute", str(bench.compute), "--ranks-per-host", str(bench.ranks)),
            *("--late-chance", str(bench.late[0]), "--late-seconds", str(bench.late[1])),
            *contender.arguments,
            *extra,
        ]
        try:
            done = bed.run(
                command,
                env=_environment(contender, bed),
                cwd=ROOT,
                timeout=timeout,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        except subprocess.TimeoutExpired:
            raise ContenderError(f"{contender.name} has not ended after {timeout:.0f} s.") from None
        found = sorted(Path(out).glob("*.json"), key=lambda path: int(path.stem))
        if done.returncode or len(found) != bench.hosts * bench.ranks:
            raise ContenderError(
                f"{contender.name}: exit status {done.returncode}\n{done.stdout[-3000:]}"
            )
        return [json.loads(path.read_text()) for path in found]


def _launcher(bed: Testbed, bench: Bench, contender: Contender) -> list[str]:
    if contender.survives:
        hosts = ("--hosts", ",".join(bed.hosts), "--ranks", str(bench.ranks))
        return [sys.executable, "-m", "gossip_hvd", "launch", *hosts]
    return bed.mpirun(bench.ranks)


def timed(bed: Testbed, bench: Bench, contender: Contender, extra: tuple[str, ...] = ()) -> Result:
    """Run a contender once and measure its steps."""
    before = os.getloadavg()[0]
    limit = 120.0 + (bench.steps + 3) * (bench.compute + 20.0)
    ranks = launch(bed, bench, contender, extra, limit)
    return Result.of(contender.name, ranks, (before, os.getloadavg()[0]))


def _environment(contender: Contender, bed: Testbed) -> dict[str, str]:
    own = Path(sys.executable).parent
    path = [str(own), os.environ.get("PATH", os.defpath)]
    found = {
        "PATH": os.pathsep.join(path),
        "OMP_NUM_THREADS": "1",
        "OMPI_MCA_mpi_yield_when_idle": "1",
        **MPICH_YIELDS,
        "GLOO_SOCKET_IFNAME": "e0",
        "MASTER_ADDR": bed.address(bed.hosts[0]),
        "MASTER_PORT": "29600",
        "TF_CPP_MIN_LOG_LEVEL": "3",
        **contender.env,
    }
    if contender.needs:
        found["PYTHONPATH"] = str(install(contender.needs))
    return found
