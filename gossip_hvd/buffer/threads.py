"""Says among how many threads a C loop divides its values; no result depends on that number."""

from __future__ import annotations

import os
from functools import cache

MOST = 4
"""More threads would only wait for the memory."""

VALUES = 1 << 18
"""The fewest values of a thread, so that starting it takes a small part of its time."""

LOCAL_SIZES = (
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "MPI_LOCALNRANKS",
    "LOCAL_WORLD_SIZE",
    "SLURM_NTASKS_PER_NODE",
)
"""Where Open MPI, MPICH, torchrun and Slurm give the number of ranks on this host."""


def threads_for(values: int) -> int:
    """Return the number of threads for a loop over so many values."""
    return max(1, min(values // VALUES, own_cores(), MOST))


@cache
def own_cores() -> int:
    """Return how many cores this rank may use without taking them from the host's other ranks."""
    of_host = os.cpu_count() or 1
    allowed = len(os.sched_getaffinity(0))
    sizes = (os.environ.get(name, "") for name in LOCAL_SIZES)
    ranks = max(1, *(int(size) if size.isdecimal() else 1 for size in sizes))
    return max(1, min(allowed, of_host // ranks))
