"""The links between the hosts of ``benchmarks.papers``."""

from __future__ import annotations

from typing import Any

from benchmarks.papers.cases import Case

HOSTS = "papers"
"""The prefix of their names."""

JUMBO_FRAMES = {"mtu": 9_000, "burst": 10_000}
"""Emulating a link takes processor time for every packet, which real computation needs."""

ORDINARY_FRAMES = {"mtu": 1_500, "burst": 3_000}
"""For runs that sleep. An idle link lets ``burst`` bytes pass at once, which favours short
transfers, so it is far less than the model has in 4 bits."""


def frames_of(case: Case) -> dict[str, Any]:
    """Return the size of packets and bursts, as arguments of ``Testbed``."""
    return ORDINARY_FRAMES if case.sleep else JUMBO_FRAMES


def rate_of(megabits: float) -> str | None:
    """Return a rate as ``Testbed`` takes it; 0 stands for no limit."""
    return f"{round(1000 * megabits)}kbit" if megabits else None
