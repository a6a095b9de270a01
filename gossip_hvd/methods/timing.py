"""The names of the timings: when a round travels, relative to the training step."""

from __future__ import annotations

BACKWARD = "backward"
"""Adapt-then-combine whose messages leave during backward; see ``engine/backward.py``."""

PAPERS = {"blocking": "atc", "delayed": "awc"}
"""The papers' names of two timings: adapt-then-combine, and adapt-while-communicating."""

TIMINGS = (BACKWARD, *PAPERS, *PAPERS.values())


def of_method(timing: str) -> str:
    """A timing as methods and stored states know it: ``"atc"`` or ``"awc"``."""
    return "atc" if timing == BACKWARD else PAPERS.get(timing, timing)


def plain_name(timing: str) -> str:
    """A timing as users read it: ``"blocking"`` and ``"delayed"`` for the papers' names."""
    return next((plain for plain, paper in PAPERS.items() if paper == timing), timing)
