"""Gives one core to a job that has more ranks than the machine has cores.

MPI waits by yielding. On one core this lets the awaited rank run. On several, a core that has only
waiting ranks spins, and is lost to other tests. Smaller jobs, and all jobs of a run without
workers or of ``make soak``, have every core, so that their threads really run at the same time.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import warm
from repeats import SOAK


@contextmanager
def cores_for(ranks: int) -> Iterator[set[int]]:
    """The cores of a job. Workers hold locks on files, so that their jobs spread evenly."""
    cores, folder = sorted(os.sched_getaffinity(0)), os.environ.get(warm.SERVERS)
    if ranks <= len(cores) or SOAK or not folder or "PYTEST_XDIST_WORKER" not in os.environ:
        yield set(cores)
        return
    for place in count():
        with Path(folder, f"core{place}").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield {cores[place % len(cores)]}
            return
