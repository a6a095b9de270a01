"""Turns what ``terminal/status.py`` writes into the table of ``status`` and ``run``'s last line."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from gossip_hvd.quantities import counted, duration, figure

Status = Mapping[str, Any]

COLUMNS = ("machine", "processes", "step", "samples/s", "waiting", "Mbit/s", "round trip")

UNKNOWN = "-"

FRESH = 10.0
"""Seconds for which a status shows that its rank is running."""


def age_of(status: Status) -> float:
    """Return the seconds since a status was written."""
    return float(max(0.0, time.time() - status["time"]))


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


def steps_and_time(totals: Status | None) -> str:
    """Say how much this machine has trained; ``totals`` are those of ``terminal/totals.py``."""
    if not totals:
        return "0 steps"
    return f"{counted(totals['steps'], 'step')} in {duration(totals['seconds'])}"


def end_line(totals: Status) -> str:
    """Say what a finished job has gained, and whether its machines hold the same model."""
    line = steps_and_time(totals)
    if totals["most_machines"] == 1:
        return f"{line}, on one machine."
    if totals["seconds_alone"] is None:
        line += " (too short to compare with one machine)."
    else:
        alone = f"about {duration(totals['seconds_alone'])}"
        if not totals["same_batch"]:
            alone = f"at most {alone} for these samples"
        elif totals.get("is_upper_bound"):
            alone = f"at most {alone}"
        line += f" (one machine: {alone})."
    if away := totals.get("longest_away"):
        line += f" A machine was away for {duration(away)} in all."
    if totals["machines"] == 1:
        return f"{line} Only this machine has trained to the end."
    if totals["same_model"] is None:
        return f"{line} The machines' models were not compared."
    if totals["same_model"]:
        every = "Both" if totals["machines"] == 2 else f"All {totals['machines']}"
        return f"{line} {every} machines hold the same model."
    return f"{line} The machines hold different models."


def _number(value: float | None) -> str:
    return UNKNOWN if value is None else figure(value, 3)
