"""Means over ranks that divide by those who took part.

In a fault-tolerant job a rank may be lost at any moment, so a count of ranks that is read before or
after a sum need not be the number of its terms. Here the weights are summed in the same operation
as the values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from gossip_hvd.collectives.named import NamedOperations


class Reducer(Protocol):
    """Ranks that can reduce an array; see ``Part.reduce``."""

    def reduce(self, values: NDArray[Any], op: str, what: str) -> None:
        """Overwrite an array with its reduction over the ranks."""


def mean_over(ranks: Reducer, values: ArrayLike, what: str, weight: float = 1.0) -> NDArray[Any]:
    """Return Σ weight · values / Σ weight in double precision; all ranks must call.

    Args:
        ranks: those that take part.
        values: real or complex, of the same shape on all ranks.
        what: the user's call, for errors.
        weight: 1 for a mean over ranks; for a mean over nodes, 1 / the ranks of this node.
    """
    terms, shape = _weighted(values, weight)
    ranks.reduce(terms, "SUM", what)
    return _divided(terms, shape)


def start_mean(
    operations: NamedOperations, values: ArrayLike, weight: float = 1.0
) -> Callable[[], NDArray[Any]]:
    """Start ``mean_over`` of real values; returns the function that waits for the result."""
    terms, shape = _weighted(values, weight)
    handle = operations.submit("allreduce", None, [terms], [terms.shape], [terms], op="sum")
    return lambda: _divided(handle.wait()[0], shape)


def _weighted(values: ArrayLike, weight: float) -> tuple[NDArray[Any], tuple[int, ...]]:
    """The weighted values followed by the weight, as one flat array; and the values' shape."""
    array = np.asarray(values)
    terms = np.empty(array.size + 1, np.complex128 if array.dtype.kind == "c" else np.float64)
    terms[:-1], terms[-1] = array.reshape(-1), 1.0
    if weight != 1.0:
        terms *= weight
    return terms, array.shape


def _divided(total: NDArray[Any], shape: tuple[int, ...]) -> NDArray[Any]:
    values = total[:-1]
    values /= round(total[-1].real)  # The weights of a node add up to 1, except for rounding.
    return values.reshape(shape)
