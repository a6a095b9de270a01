"""Checks that a method may mix many nodes in one call, and says so if it may not.

The method must compute each element by itself, and know its peers by weights and notes only. All
methods of this library do. For others, one node of every call is also mixed alone. If the two
results differ, the results of the call are not used, and from then on each node is mixed alone.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from gossip_hvd import messages
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.contract import Method

TOLERANCE = 1e-5
"""Functions such as exp may round a value differently at the end of an array."""


class Together:
    """Whether one call may mix many nodes.

    Attributes:
        works: True until a check has failed.
    """

    def __init__(self, method: Method) -> None:
        self.works, self._method = True, method

    def check(self, alone: Sequence[Array], together: Sequence[Array]) -> bool:
        """Compare one node's arrays, mixed alone, with those from a call for many."""
        if not all(_alike(*pair) for pair in zip(alone, together, strict=True)):
            self.works = False
            messages.warn(
                "simulated node by node",
                f"{self._method} gives other results if it mixes many nodes in one call, so each "
                "node is mixed alone. This is slower. An apply() or message() that computes each "
                "element by itself, and does not ask who the peers are, can mix many.",
            )
        return self.works


def _alike(one: Array, other: Array) -> bool:
    if np.array_equal(one, other):
        return True
    a, b = one.astype(np.float64), other.astype(np.float64)
    size = np.nanmax(np.abs(a), initial=0.0, where=np.isfinite(a))
    return np.allclose(a, b, rtol=TOLERANCE, atol=TOLERANCE * size, equal_nan=True)
