"""What the launcher has set up (variables, binding to cores), and the variables for Horovod."""

from __future__ import annotations

import functools
import os
import re
import socket
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from gossip_hvd import messages
from gossip_hvd.errors import ConfigError
from gossip_hvd.settings import given, number_in, setting
from gossip_hvd.transport import mpi
from gossip_hvd.transport.mpi.implementations import (
    LAUNCHER_PROCESSES,
    LOCAL_RANK,
    OF_AN_ALLOCATION,
    OF_MPIRUN,
    launcher_rank,
)

FILES = ("HOROVOD_TIMELINE", "HOROVOD_AUTOTUNE_LOG")
"""Variables that name a file; rank 0 of every Horovod writes it."""

DYNAMIC = "DYNAMIC"
"""A value in place of a file: ``start_timeline`` will name the file."""

SLURM_TASKS = "SLURM_STEP_NUM_TASKS"

LAUNCHERS = {
    "HOROVOD_SIZE": "horovodrun --gloo",
    "WORLD_SIZE": "torchrun",
    "OMPI_COMM_WORLD_SIZE": "the mpirun of another MPI than the one that mpi4py loads",
    SLURM_TASKS: "srun without --mpi=pmix",
    "PMI_SIZE": "the mpiexec of MPICH or Intel MPI, while mpi4py loads another MPI",
    "MV2_COMM_WORLD_SIZE": "the launcher of MVAPICH",
}
"""Variables with a number of ranks, and who has started these if MPI does not know them."""

GLOO_LAUNCHERS = {
    "horovod.ray": (
        "Horovod's RayExecutor, which has no MPI. On Ray, use ray.train.torch.TorchTrainer, and "
        "call gossip_hvd.torch.ddp.attach in its training function"
    ),
    "horovod.spark": "horovod.spark with Gloo. Call horovod.spark.run with use_mpi=True",
}
"""Others that set HOROVOD_SIZE, with the remedy, by the module that their workers have imported."""


@contextmanager
def variables(wanted: Mapping[str, str | None]) -> Iterator[None]:
    """Within it, environment variables have these values; None unsets one."""
    before = {name: os.environ.get(name) for name in wanted}
    _set_variables(wanted)
    try:
        yield
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def horovod_files(suffix: str) -> dict[str, str]:
    """Return Horovod's variables that name files, with a suffix for a Horovod that is not alone."""
    named = {name: os.environ.get(name, "") for name in FILES}
    return {
        name: path + suffix for name, path in named.items() if suffix and path not in ("", DYNAMIC)
    }


def several_ranks() -> str | None:
    """The variable by which a launcher says that it has started several ranks, if there is one."""
    sizes = {name: number_in(name) for name in LAUNCHERS}
    if "SLURM_PTY_PORT" in os.environ or _under_mpirun():
        del sizes[SLURM_TASKS]  # The tasks are a shell, or belong to mpirun.
    elif slurm_tasks_meet():
        del sizes[SLURM_TASKS], sizes["PMI_SIZE"]  # srun --mpi=pmi2 sets both.
    return next((name for name, size in sizes.items() if size > 1), None)


def slurm_tasks_meet() -> bool:
    """Return whether srun has started one task on each machine, and all of them meet by address."""
    return _has_one_task_per_machine() and number_in(SLURM_TASKS) <= setting("MACHINES")


def _has_one_task_per_machine() -> bool:
    machines = number_in("SLURM_STEP_NUM_NODES") or number_in("SLURM_NNODES")
    return given("MEET") and not _under_mpirun() and 0 < machines == number_in(SLURM_TASKS)


def _under_mpirun() -> bool:
    return any(os.environ.get(name) for name in OF_MPIRUN)


def start_mpi() -> Any:
    """Start MPI and return its module; a task of srun that meets by address is a job of one rank.

    Open MPI aborts if it sees the variables of srun and finds no PMIx server, so they are hidden.
    """
    is_alone = _has_one_task_per_machine() and "PMIX_NAMESPACE" not in os.environ
    hidden = [name for name in os.environ if is_alone and re.fullmatch(OF_AN_ALLOCATION, name)]
    with variables(dict.fromkeys(hidden)):
        return mpi.start()


def refuse_other_launchers(size: int) -> None:
    """Raise if another launcher has started ranks that MPI does not know.

    Otherwise each would be a job of one rank, and train alone.

    Args:
        size: number of ranks that MPI knows.

    Raises:
        ConfigError: names the launcher.
    """
    if size > 1 or not (name := several_ranks()):
        return
    require_room_for_slurm_tasks()
    problem = f"{name}={os.environ[name]}, and MPI knows one rank: ranks were started by"
    for module, advice in GLOO_LAUNCHERS.items():
        if name == "HOROVOD_SIZE" and module in sys.modules:
            raise ConfigError(f'{problem} {advice} (docs/reference/clusters.md, "Ray and Spark").')
    raise ConfigError(
        f"{problem} {LAUNCHERS[name]}, or that variable is left over. Start them with "
        "horovodrun --mpi or mpirun, that of the MPI which `python -m gossip_hvd info` names."
    )


def require_room_for_slurm_tasks() -> None:
    """Raise if srun has started a task on more machines than are to meet.

    Raises:
        ConfigError: names the value of ``GOSSIP_HVD_MACHINES`` that would do.
    """
    if _has_one_task_per_machine() and not slurm_tasks_meet():
        raise ConfigError(
            f"srun has started a task on each of {number_in(SLURM_TASKS)} machines, but only "
            f"{setting('MACHINES')} are to meet. Set GOSSIP_HVD_MACHINES={number_in(SLURM_TASKS)}, "
            "or more if other machines take part too."
        )


@functools.cache
def warn_if_bound() -> None:
    """Warn once on each host. A launcher that has only one core itself has not bound its ranks."""
    if launcher_rank(LOCAL_RANK):
        return
    with suppress(OSError, psutil.Error):  # An ancestor has just ended, or is hidden.
        if _cores(os.sched_getaffinity(0)) > 1 or (launcher := _launcher()) is None:
            return
        if (cores := _cores(os.sched_getaffinity(launcher))) > 1:
            messages.warn(
                "bound to a core",
                f"the first rank on {socket.gethostname()} is bound to one of {cores} cores, which "
                "training, data loading and communication must share. Start with "
                "`mpirun --bind-to none`, or `srun --cpus-per-task=N --cpu-bind=none`.",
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
    for process in psutil.Process().parents():
        if process.name().startswith(LAUNCHER_PROCESSES):
            return int(process.pid)
    return None
