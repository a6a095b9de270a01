"""Trains on this machine's GPUs and compares with the CPU, and times GPT-2 against plain DDP."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path

import torch

from gossip_hvd.info.launch import gpus
from gossip_hvd.transport.mpi.implementations import MPIRUN
from gpu import settings
from gpu.table import Table

PARTS = ("attach", "times", "values", "nodes", "compiler", "skips", "quantization", "settings")

LIMIT = 560 * float(os.environ.get("GOSSIP_TESTS_SLOWER", "1"))
"""Seconds for all jobs together."""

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


def main() -> int:
    parser = argparse.ArgumentParser(prog="test-gpu", description=__doc__)
    parser.add_argument("--ranks", type=int, choices=range(2, 9), default=3)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--out", type=Path, default=Path("build/gpu"), help="for table and traces")
    given, deadline = parser.parse_args(), time.monotonic() + LIMIT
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
    return table.end()


def machine() -> str:
    text = "No GPU: a stand-in on the CPU takes the path of one"
    if count := torch.cuda.device_count() * torch.cuda.is_available():
        text = f"{count} GPU{'s' * (count > 1)}"
    if found := gpus():
        text += f" ({found[0]})" if count else f", since this PyTorch cannot use {found[0]}"
    return f"{text}. PyTorch {torch.__version__}."


sys.exit(main())
