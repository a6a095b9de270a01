"""Compares training on a GPU with the CPU's, and times the default against its rivals."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path

import torch

from benchmarks.testbed import exit_on_sigterm
from gossip_hvd.info.launch import gpus
from gossip_hvd.transport.mpi.implementations import MPIRUN
from gpu import habits, links, settings
from gpu.hosted import EXCHANGES
from gpu.hosts import shaped_hosts
from gpu.table import Table

PARTS = (
    "attach",
    "times",
    "values",
    "nodes",
    "compiler",
    "skips",
    "quantization",
    "settings",
    "habits",
    "links",
)

LIMIT = 560 * float(os.environ.get("GOSSIP_TESTS_SLOWER", "1"))
"""Seconds for all of ``jobs`` together. The rows of the other parts have limits of their own."""

VARIABLES = {
    **MPIRUN,
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_plm_rsh_agent": "false",  # All ranks are on this machine, which may have no ssh.
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
}


def jobs(ranks: int) -> list[tuple[str, list[str], tuple[str, ...]]]:
    """The name, launcher and parts of each job; README's own lines come first."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node"]
    mpirun = ["mpirun", "--bind-to", "none", "-np", f"{ranks}", sys.executable]
    return [
        ("torchrun", [*torchrun, "2"], ("attach", "times", "quantization")),
        ("torchrun", [*torchrun, f"{ranks}"], ("nodes",) * (ranks > 2)),
        ("Horovod", mpirun, ("values", "nodes", "compiler") * bool(find_spec("horovod"))),
        ("torchrun", [*torchrun, "2"], ("skips",)),  # last, since its failure is a deadlock
    ]


def rate(text: str) -> float:
    if not 0 < (gbits := float(text)) < 1000:
        raise argparse.ArgumentTypeError(f"{text}: expected Gbit/s above 0 and below 1000")
    return gbits


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="test-gpu", description=__doc__)
    parser.add_argument("--ranks", type=int, choices=range(2, 9), default=3)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--out", type=Path, default=Path("build/gpu"), help="for table and traces")
    add = parser.add_argument_group("habits").add_argument
    add("--habits", nargs="+", choices=habits.NAMES, default=habits.NAMES)
    add("--exchanges", nargs="+", choices=EXCHANGES, default=habits.USUAL)
    add = parser.add_argument_group("links").add_argument
    add("--hosts", type=int, choices=range(2, 9), default=2)
    add("--models", nargs="+", choices=links.MODELS, default=[*links.MODELS])
    add("--rates", nargs="+", type=rate, default=links.RATES, help="Gbit/s of each host")
    add("--contenders", nargs="+", choices=links.CONTENDERS, default=[*links.USUAL])
    add("--steps", type=int, default=links.STEPS, help="before the default is timed, at least")
    add("--profile", action="store_true", help="trace three steps of each row of this library")
    return parser.parse_args()


def main() -> int:
    given, deadline = arguments(), time.monotonic() + LIMIT
    table = Table.begin(given.out, machine())
    for name, launcher, parts in jobs(given.ranks):
        if not (chosen := [part for part in parts if part in given.only]):
            continue
        command = [*launcher, "-m", "gpu.program", name, f"{given.out}", *chosen]
        with subprocess.Popen(command, env={**VARIABLES, **os.environ}) as job:
            try:
                outcome = f"exit code {job.wait(max(0, deadline - time.monotonic()))}"
            except subprocess.TimeoutExpired:
                job.terminate()  # Both launchers then end their ranks.
                outcome = "out of time"
        if job.returncode:
            table.check(False, f"{name}, {' and '.join(chosen)}: {outcome}")
    if "settings" in given.only:
        settings.check_all(table, torch.cuda.device_count() * torch.cuda.is_available())
    if {"habits", "links"} & {*given.only}:
        on_hosts(table, given)
    return table.end()


def on_hosts(table: Table, given: argparse.Namespace) -> None:
    """The parts whose ranks pose as machines. They print much, so that goes into a file."""
    os.environ.update({**VARIABLES, **os.environ})
    exit_on_sigterm()
    (log := given.out / "output.txt").write_text("")
    if "habits" in given.only:
        habits.check_all(table, log, given.exchanges, given.habits)
    if "links" in given.only:
        (given.out / "profiles.txt").unlink(missing_ok=True)
        profiles = given.out if given.profile else None
        with shaped_hosts(given.hosts, log) as hosts:
            rates = given.rates if hosts.bed else [links.UNSHAPED]
            links.check_links(table, hosts, rates)
            for model in given.models:
                links.Race(table, hosts, model, given.steps, profiles).run(given.contenders, rates)


def machine() -> str:
    text = "No GPU: a stand-in on the CPU takes the path of one"
    if count := torch.cuda.device_count() * torch.cuda.is_available():
        text = f"{count} GPU{'s' * (count > 1)}"
    if found := gpus():
        text += f" ({found[0]})" if count else f", since this PyTorch cannot use {found[0]}"
    return f"{text}. PyTorch {torch.__version__}."


sys.exit(main())
