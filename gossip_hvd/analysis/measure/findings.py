"""Which nodes and links are slower than the others, from the rates of all pairs."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.quantities import figure

SLOW = 0.75
"""A node or link with less than this part of the usual rate is reported."""


def findings(rates: NDArray[np.float64], names: Sequence[str]) -> list[str]:
    """Sentences about nodes and links that are slower than the others.

    Args:
        rates: bytes per second from node i to node j, shape (nodes, nodes); NaN if not measured.
        names: of the nodes.

    Returns:
        Nothing if all are alike. With two nodes there is nothing to compare.

    Example:
        >>> import numpy as np
        >>> from gossip_hvd.analysis.measure.findings import findings
        >>> rates = np.full((3, 3), 100e6)
        >>> rates[1, :] = rates[:, 1] = 50e6
        >>> findings(rates, ["a", "b", "c"])
        ['b sends 50 MB/s and receives 50 MB/s; the usual rate is 100 MB/s.']
    """
    nodes = len(rates)
    if nodes < 3:
        return []
    known = np.where(np.eye(nodes, dtype=bool) | np.isnan(rates), 0.0, rates)
    # A slow node has no fast partner; a fast node has some partner that is fast.
    sends, receives = known.max(axis=1), known.max(axis=0)
    usual = float(np.median(np.minimum(sends, receives)))
    found = [
        f"{names[i]} sends {_mb(sends[i])} and receives {_mb(receives[i])}; the usual rate is "
        f"{_mb(usual)}."
        for i in range(nodes)
        if min(sends[i], receives[i]) < SLOW * usual
    ]
    expected = np.minimum(sends[:, None], receives[None, :])
    found += [
        f"From {names[i]} to {names[j]} only {_mb(known[i, j])} pass; each of them reaches "
        f"{_mb(expected[i, j])} with others."
        for i, j in np.argwhere((known > 0) & (known < SLOW * expected)).tolist()
    ]
    return found


def _mb(rate: float) -> str:
    return f"{figure(rate / 1e6, 3)} MB/s"
