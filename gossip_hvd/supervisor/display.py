"""Turns the job's status, as ``adapter/status.py`` writes it, into a line or a table."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from gossip_hvd.quantities import figure

Status = Mapping[str, Any]

COLUMNS = ("machine", "ranks", "step", "samples/s", "waiting", "Mbit/s", "round trip")

UNKNOWN = "-"

FRESH = 10.0
"""Seconds for which a status shows that its rank is running."""


def age_of(status: Status) -> float:
    """Return the seconds since a status was written."""
    return float(max(0.0, time.time() - status["time"]))


def status_line(status: Status) -> str:
    """Return one line with all numbers that are known."""
    forms = ("step {}", "{} samples/s", "{} waiting", "{} Mbit/s", "{} round trip")
    parts = []
    for name, _, *cells in status_rows(status):
        known = (form.format(c) for form, c in zip(forms, cells, strict=True) if c != UNKNOWN)
        parts.append(f"machine {name}: {', '.join(known)}")
    return " | ".join([*parts, f"the {job_summary(status)}"])


def status_rows(status: Status) -> list[list[str]]:
    """Return the cells of ``COLUMNS`` for each machine."""
    return [
        [
            f"{one['machine']} ({one['host']})",
            f"{one['ranks']}",
            f"{one['step']}",
            _number(one["samples_per_second"]),
            UNKNOWN if one["waiting"] is None else f"{one['waiting']:.0%}",
            _number(one["mbit_per_second"]),
            f"{figure(one['round_trip_ms'], 3)} ms",
        ]
        for one in status["machines"]
    ]


def job_summary(status: Status) -> str:
    """Say whether the job is faster than its fastest machine alone."""
    speedup, samples = status["speedup"], status["samples_per_second"]
    if speedup is None:
        return "job's speed is not measured yet"
    rate = "" if samples is None else f"{_number(samples)} samples/s, "
    return f"job has {rate}{speedup:.2f} times the speed of its fastest machine alone"


def _number(value: float | None) -> str:
    return UNKNOWN if value is None else figure(value, 3)
