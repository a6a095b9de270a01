"""What the launcher has set up (variables, binding to cores), and the variables for Horovod."""

from __future__ import annotations

import functools
import math
import os
import socket
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

from gossip_hvd.errors import ConfigError
from gossip_hvd.failures import output
from gossip_hvd.settings import stall_limits
from gossip_hvd.transport.mpi.implementations import (
    LAUNCHER_PROCESSES,
    LOCAL_RANK,
    OF_MPIRUN,
    launcher_rank,
)

FILES = ("HOROVOD_TIMELINE", "HOROVOD_AUTOTUNE_LOG")
"""Variables that name a file; rank 0 of every Horovod writes it."""

DYNAMIC = "DYNAMIC"
"""A value in place of a file: ``start_timeline`` will name the file."""

IDLE_CYCLE = "10"
"""Milliseconds between two cycles of a Horovod without work; its default takes 5 % of a core."""

LAUNCHERS = {
    "HOROVOD_SIZE": "horovodrun --gloo",
    "WORLD_SIZE": "torchrun",
    "OMPI_COMM_WORLD_SIZE": "the mpirun of another MPI than the one that mpi4py loads",
    "SLURM_STEP_NUM_TASKS": "srun without --mpi=pmix",
    "PMI_SIZE": "the mpiexec of MPICH or Intel MPI, while mpi4py loads another MPI",
    "MV2_COMM_WORLD_SIZE": "the launcher of MVAPICH",
}
"""Variables with a number of ranks, and who has started these if MPI does not know them."""


def horovod_variables(
    framework: str, node: int, second: bool, *, idle: bool
) -> AbstractContextManager[None]:
    """Set the variables with which one Horovod starts; restore the environment afterwards.

    Args:
        framework: ``"torch"`` or ``"tensorflow"``.
        node: the node whose Horovod it is; 0 for a Horovod of all ranks.
        second: whether another framework's Horovod runs in this process already.
        idle: whether it has one rank, and other ranks are reached without it.
    """
    wanted = _files(framework, node, second)
    if idle and framework == "torch":
        wanted["HOROVOD_CYCLE_TIME"] = os.environ.get("HOROVOD_CYCLE_TIME") or IDLE_CYCLE
    if framework == "tensorflow":
        # Our watch does not see an all-reduce inside a graph, so Horovod checks how long it takes.
        wanted |= horovod_limits(*stall_limits())
    return variables(wanted)


@contextmanager
def variables(wanted: Mapping[str, str]) -> Iterator[None]:
    """Within it, environment variables have these values."""
    before = {name: os.environ.get(name) for name in wanted}
    os.environ.update(wanted)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def horovod_limits(warn_after: float, stop_after: float) -> dict[str, str]:
    """Horovod's variables for the longest wait without progress.

    Horovod checks its waits as often as the time of its warning says, and ignores a limit that is
    shorter. So the time of the warning is at most a quarter of the limit.

    Args:
        warn_after: seconds; may be infinite.
        stop_after: seconds; may be infinite.
    """
    check = min(warn_after, stop_after / 4)
    if math.isinf(check):
        return {"HOROVOD_STALL_CHECK_DISABLE": "1"}
    return {
        "HOROVOD_STALL_CHECK_DISABLE": "0",
        "HOROVOD_STALL_CHECK_TIME_SECONDS": str(math.ceil(check)),
        "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": str(
            0 if math.isinf(stop_after) else math.ceil(stop_after)
        ),
    }


def _files(framework: str, node: int, second: bool) -> dict[str, str]:
    """A file name for each Horovod, if several would write the same file."""
    suffix = (f".node{node}" if node else "") + (f".{framework}" if second else "")
    named = {name: os.environ.get(name, "") for name in FILES}
    return {
        name: path + suffix for name, path in named.items() if suffix and path not in ("", DYNAMIC)
    }


def several_ranks() -> str | None:
    """The variable by which a launcher says that it has started several ranks, if there is one."""
    sizes = {name: os.environ.get(name, "").strip() for name in LAUNCHERS}
    if "SLURM_PTY_PORT" in os.environ or any(os.environ.get(name) for name in OF_MPIRUN):
        del sizes["SLURM_STEP_NUM_TASKS"]  # The tasks are a shell, or belong to mpirun.
    return next((name for name, size in sizes.items() if size.isdecimal() and int(size) > 1), None)


def refuse_other_launchers(size: int) -> None:
    """Raise if another launcher has started ranks that MPI does not know.

    Otherwise each would be a job of one rank, and train alone.

    Args:
        size: number of ranks that MPI knows.

    Raises:
        ConfigError: names the launcher.
    """
    if size == 1 and (name := several_ranks()):
        raise ConfigError(
            f"{name}={os.environ[name]}, and MPI knows one rank: ranks were started by "
            f"{LAUNCHERS[name]}, or that variable is left over. Start them with horovodrun --mpi "
            "or mpirun, that of the MPI which `python -m gossip_hvd info` names."
        )


@functools.cache
def warn_if_bound() -> None:
    """Warn once on each host. A launcher that has only one core itself has not bound its ranks."""
    if launcher_rank(LOCAL_RANK) or not hasattr(os, "sched_getaffinity"):
        return
    with suppress(OSError):  # without /proc, or an ancestor has just ended
        if _cores(os.sched_getaffinity(0)) > 1 or (launcher := _launcher()) is None:
            return
        if (cores := _cores(os.sched_getaffinity(launcher))) > 1:
            output.warn(
                f"the first rank on {socket.gethostname()} is bound to one of {cores} cores, which "
                "training, data loading and communication must share. Start with "
                "`mpirun --bind-to none`, or `srun --cpus-per-task=N --cpu-bind=none`."
            )


def _cores(processors: Iterable[int]) -> int:
    """The number of physical cores; the hardware threads of a core count once."""
    siblings = set()
    for number in processors:
        path = Path(f"/sys/devices/system/cpu/cpu{number}/topology/thread_siblings_list")
        siblings.add(path.read_text() if path.exists() else f"{number}")
    return len(siblings)


def _launcher() -> int | None:
    """The process that has started this rank, perhaps through a shell script."""
    process = os.getppid()
    while process:
        before, _, after = Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")
        if before.partition(b"(")[2].decode(errors="replace").startswith(LAUNCHER_PROCESSES):
            return process
        process = int(after.split()[1])
    return None
