"""How often a job compares its times, and how many probes the sparse recipe needs to act."""

from __future__ import annotations

PROBING, PROBE_SECONDS, PROBE_ROUNDS = 1 / 60, 10.0, 10
"""The part of the time that probes may cost, and the fewest seconds and rounds between two."""

TIMED_STEPS = 3
"""Steps before a probe of the link, whose median counts."""

CONFIRMING = 3
"""So many probes in a row must call for a change before a job sends less."""

FEWEST_WITH_ROOM, MOST_WITH_ROOM = 2, 32
"""A job sends more after so many probes in a row have found room: at first, and at most."""

FEW_BYTES = 4096
"""A round with fewer bytes is a few packets, and even fewer would not shorten it."""


def rounds_between_probes(step: float, probe: float) -> int:
    """How many steps of so many seconds pass between two probes that cost so many seconds."""
    seconds = max(PROBE_SECONDS, probe / PROBING)
    return max(PROBE_ROUNDS, round(seconds / max(step, 1e-4)))
