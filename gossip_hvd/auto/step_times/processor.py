"""Says on which cores this rank runs, and how long it has used them and has waited for them."""

from __future__ import annotations

import os
import time
from functools import cache
from typing import NamedTuple
from zlib import crc32

from gossip_hvd.auto.step_times.measurements import Processor
from gossip_hvd.host import boot_id


class CpuTimes(NamedTuple):
    """Seconds since the process has started.

    Attributes:
        used: by all its threads.
        queued: in which its main thread has waited for a core; 0 where the kernel does not say.
    """

    used: float = 0.0
    queued: float = 0.0

    def since(self, before: CpuTimes) -> CpuTimes:
        """Return the seconds since these earlier times."""
        return CpuTimes(self.used - before.used, self.queued - before.queued)


@cache
def this_processor() -> Processor:
    """Return this rank's cores."""
    cores = sorted(os.sched_getaffinity(0))
    return Processor(crc32(f"{boot_id()} {cores}".encode()), len(cores))


def cpu_times() -> CpuTimes:
    """Return this process's times."""
    try:
        with open("/proc/self/schedstat", "rb", buffering=0) as file:
            nanoseconds = int(file.read(128).split()[1])
    except (OSError, IndexError, ValueError):
        nanoseconds = 0
    return CpuTimes(time.process_time(), 1e-9 * nanoseconds)
