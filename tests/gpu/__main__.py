"""Trains on this machine's GPU and compares with the CPU; then measures, and writes a trace."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from gossip_hvd.transport.mpi.implementations import MPIRUN, launcher_rank

PARTS = ("values", "nodes", "times", "compiler")

VARIABLES = {
    **MPIRUN,
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_plm_rsh_agent": "false",  # All ranks are on this machine, which may have no ssh.
    "OMP_NUM_THREADS": "1",
    "GOSSIP_HVD_STALL_TIMEOUT": "300",
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="test-gpu", description=__doc__)
    parser.add_argument("--ranks", type=int, choices=range(1, 9), default=3)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--out", type=Path, default=Path("build/gpu"), help="for tables and traces")
    given = parser.parse_args()
    if launcher_rank() is None:
        mpirun = ["mpirun", "--bind-to", "none", "-np", f"{given.ranks}"]
        command = [*mpirun, sys.executable, "-m", "gpu", *sys.argv[1:]]
        os.execvpe("mpirun", command, {**VARIABLES, **os.environ})
    from gpu.program import run

    return 0 if run(given.only, given.out) else 1


sys.exit(main())
