"""What slows a measurement: other programs, and ranks that share processors and memory."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import psutil

from gossip_hvd.host import boot_id
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tools.measure.team import Team

BUSY = 0.2
"""A machine is busy if other programs take more than this part of its processors."""

ELEMENTS = 1 << 20
"""Of the array that is copied: more than a cache holds."""

TRIALS = 5
"""The fastest of so many counts."""


class Usage(NamedTuple):
    """Processor seconds, as one rank sees them.

    Attributes:
        own: of this rank.
        used: of all programs on its machine.
        total: that the machine had, used or not.
    """

    own: float
    used: float
    total: float

    @classmethod
    def now(cls) -> Usage:
        """So far. Interrupts do not count as used, since they move our bytes."""
        times = psutil.cpu_times()
        used = times.user + times.nice + times.system + times.steal
        total = used + times.idle + times.iowait + times.irq + times.softirq
        return cls(time.process_time(), used, total)


def busy_since(before: Usage, team: Team) -> list[str]:
    """A sentence for each machine that was busy since then; every rank calls it."""
    used = (b - a for a, b in zip(before, Usage.now(), strict=True))
    every = gather_values(team.world, [boot_id(), socket.gethostname(), *used], "the load of hosts")
    # Containers on one machine have names of their own, and see the load of all.
    names: dict[str, str] = {}
    return busy((names.setdefault(kernel, host), Usage(*rest)) for kernel, host, *rest in every)


def busy(ranks: Iterable[tuple[str, Usage]]) -> list[str]:
    """A sentence for each busy machine, from the host and the usage of each rank."""
    others: dict[str, float] = {}
    for host, usage in ranks:
        if usage.total:
            others[host] = others.get(host, usage.used / usage.total) - usage.own / usage.total
    return [
        f"other programs took {part:.0%} of the processors of {host}, so times may be too long."
        for host, part in others.items()
        if part > BUSY
    ]


def sharing(team: Team) -> float:
    """How many times longer the same work takes if all ranks do it, not rank 0 alone.

    The work is Python code and copies, as in a round of gossip.
    """
    alone = 0.0
    if team.world.rank == 0:
        alone = _work()
    alone = team.longest(alone)
    return max(1.0, team.longest(_work()) / alone)


def _work() -> float:
    """Seconds of a little work."""
    source, target = np.ones(ELEMENTS), np.zeros(ELEMENTS)
    found = []
    for _ in range(TRIALS):
        begin = time.perf_counter()
        np.copyto(target, source)
        sum(range(200_000))
        found.append(time.perf_counter() - begin)
    return min(found)
