"""Which gradients are predicted with ``timing="backward"``, and with which clipping factor."""

from __future__ import annotations

import math

SPIKE, DECAY = 3.0, 0.9
"""A predicted gradient's norm is at most so many times the largest of the last steps, of which
this part is left after each step."""


def rounded_scale(scale: float) -> float:
    """To 9 bits: 1 and a loss scale are exact then, however norms were rounded."""
    fraction, exponent = math.frexp(scale)
    return math.ldexp(round(512 * fraction), exponent - 9)
