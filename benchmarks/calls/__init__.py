"""Times each call and some small steps through each interface, against the host library."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

SIZES = {"1 value": (1, 40), "1 MB": (1 << 18, 20), "100 MB": (25 << 20, 3)}
"""The values of a float32 tensor, and how often a call with it is timed in each launch."""

WARM_STEPS = 40
"""Steps before the timed ones; a job checks its script and makes its first trials in these."""


class Row(NamedTuple):
    """One thing that is timed.

    Attributes:
        name: in the table.
        call: does it once, and waits for the result.
        repeats: in each launch; their median counts.
        warm_up: the calls before these.
        steps: that one call takes; the table has the time of one.
    """

    name: str
    call: Callable[[], object]
    repeats: int
    warm_up: int = 1
    steps: int = 1
