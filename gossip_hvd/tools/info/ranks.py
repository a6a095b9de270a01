"""The self-test's program on each rank: ``python -m gossip_hvd.tools.info.ranks NODE_SIZE PART``.

Rank 0 prints one line of JSON for each result; `gossip_hvd.tools.info.check` reads them.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from pathlib import Path
from typing import Any

import psutil

from gossip_hvd.info.launch import gpus
from gossip_hvd.tools.info.gpu_check import check_gpu, select_gpu
from gossip_hvd.transport import mpi
from gossip_hvd.transport.mpi.implementations import LIBRARY, SUPPORTED, library_name

MARK = "gossip_hvd finding: "
PROGRAMS = {
    "torch": "gossip_hvd.tools.info.selftests.with_horovod",
    "keras": "gossip_hvd.tools.info.selftests.with_keras",
}


def main() -> None:
    """Run the tests of the part that the arguments name."""
    node_size, part = int(sys.argv[1]), sys.argv[2]
    if part == "mpi":
        rank, size = _start()
        _say(rank, "MPI threads", "ok", "MPI_THREAD_MULTIPLE")
        _say(rank, "ranks", "ok", f"{size}")
        _say(rank, "MPI library", *_library())
        return
    if part == "ddp":
        _check_under_torchrun(node_size)
        return
    # Import the framework before MPI, as every script does: TensorFlow has its own copy of hwloc,
    # and the process crashes if Open MPI was loaded first.
    program: Any = importlib.import_module(PROGRAMS[part])
    rank, size = _start()
    select_gpu(program, rank)
    for name, problem in program.checks(node_size):
        _say(rank, f"{part}: {name}", "FAIL" if problem else "ok", problem)
    _say(rank, f"{part}: Horovod and mpi4py on one MPI", *_one_mpi())
    _say(rank, "GPU" if part == "torch" else f"{part}: GPU", *check_gpu(program, size, gpus()))


def _check_under_torchrun(node_size: int) -> None:
    """Run the tests of ``attach``, which needs neither Horovod nor MPI."""
    program: Any = importlib.import_module("gossip_hvd.tools.info.selftests.with_ddp")
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    select_gpu(program, rank)
    with program.process_group(size):
        for name, problem in program.checks(node_size):
            _say(rank, f"torchrun: {name}", "FAIL" if problem else "ok", problem)
        _say(rank, "torchrun: GPU", *check_gpu(program, size, gpus()))


def _start() -> tuple[int, int]:
    """Start MPI; returns this rank and the number of ranks."""
    world = mpi.start().COMM_WORLD
    return world.rank, world.size


def _library() -> tuple[str, str]:
    """The verdict on the MPI library, and its name."""
    name = library_name(mpi.start().Get_library_version())
    if SUPPORTED.match(name):
        return "ok", name
    return "none", f"{name}; only Open MPI 4.1 and 5 and MPICH were tried"


def _one_mpi() -> tuple[str, str]:
    """Check that exactly one MPI library is loaded, by the files that this process has mapped."""
    paths = (mapped.path for mapped in psutil.Process().memory_maps())
    libraries = sorted(path for path in paths if LIBRARY.match(Path(path).name))
    return "ok" if len(libraries) == 1 else "FAIL", " and ".join(libraries)


def _say(rank: int, name: str, verdict: str, words: str) -> None:
    """Print a result: rank 0 prints all of them, other ranks print failures."""
    if rank == 0 or verdict == "FAIL":
        where = "" if verdict != "FAIL" else f"rank {rank}: "
        print(MARK + json.dumps([name, verdict, where + words]), flush=True)


if __name__ == "__main__":
    main()
