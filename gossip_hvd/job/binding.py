"""Warns if the launcher has bound a rank to one core, as Open MPI does by default for two ranks."""

from __future__ import annotations

import functools
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from gossip_hvd.failures import output
from gossip_hvd.transport.implementations import LAUNCHER_PROCESSES, LOCAL_RANK, launcher_rank


@functools.cache
def warn_if_bound() -> None:
    """Warn once on each host. A launcher that has only one core itself has not bound its ranks."""
    if launcher_rank(LOCAL_RANK):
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
