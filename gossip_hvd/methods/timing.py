"""When a round travels, relative to the training step: the timings, and staleness.

With ``staleness``, a node whose peer is late posts the next round without waiting. What it sends
does not contain the late merges. So the distance y of the nodes, along an eigenvector of W with
eigenvalue 1 − a, follows

    y_{k+1} = y_k − a y_{k−s} ,     which shrinks only for real a with  0 < a < 2 sin(π / (4s + 2))

(Levin and May, "A note on difference-delay equations", Theor. Popul. Biol. 9, 1976). With s = 1
that is a < 1: two nodes that average half and half never agree, and a ring diverges. So every round
mixes with (1 − f) I + f W. The factor f is small enough for every W in which each node keeps a
weight of a third or more.
"""

from __future__ import annotations

BACKWARD = "backward"
"""Adapt-then-combine whose messages leave during backward; see ``engine/backward.py``."""

PAPERS = {"blocking": "atc", "delayed": "awc"}
"""The papers' names of two timings: adapt-then-combine, and adapt-while-communicating."""

TIMINGS = (BACKWARD, *PAPERS, *PAPERS.values())

LONGEST = 6
"""The largest ``staleness``, in rounds; message tags repeat after eight rounds."""


def of_method(timing: str) -> str:
    """A timing as methods and stored states know it: ``"atc"`` or ``"awc"``."""
    return "atc" if timing == BACKWARD else PAPERS.get(timing, timing)


def plain_name(timing: str) -> str:
    """A timing as users read it: ``"blocking"`` and ``"delayed"`` for the papers' names."""
    return next((plain for plain, paper in PAPERS.items() if paper == timing), timing)


def damping(staleness: int) -> float:
    """f = 1 / (s + 1), rounded down to a power of two, so that products with it are exact."""
    return 0.5 ** staleness.bit_length()
