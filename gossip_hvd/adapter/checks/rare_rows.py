"""Warns of embedding tables whose rows are seldom used: they learn less, and are sent whole.

Adam divides a gradient by its size, so a row moves by about the learning rate γ whenever it is
used. With all-reduce, the mean over n nodes makes its gradient n times smaller, and Adam undoes
that. Under gossip the node that has used the row moves it by γ, and the mean of the weights leaves
γ/n. SGD is linear in the gradient, and has no such loss.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.advice import either, name_of

STEPS = 8
"""So many of the first reductions are looked at."""

ROWS = 128
"""A parameter with fewer rows is no table."""

NEW = 0.7
"""Rows are rare if those that the last batch did not use have this part of the squared gradient."""

LARGE, UNUSED = 1 << 20, 50
"""Traffic is worth a warning from so many values on, if a batch uses one row in so many."""


def is_table(shape: Sequence[int]) -> bool:
    """Whether a parameter of this shape may be an embedding table."""
    return len(shape) == 2 and shape[0] >= ROWS


class RareRows:
    """On rank 0: compares the rows that its node's first batches use.

    Args:
        method: its name.
        warn: takes a topic and a text.
        enabled: whether this is rank 0, and the method sends to other nodes.
        gossips: whether the method mixes weights.

    Attributes:
        watching: whether ``see`` wants more gradients.
    """

    def __init__(
        self, method: str, warn: Callable[[str, str], None], *, enabled: bool, gossips: bool
    ) -> None:
        self._method, self._warn, self._gossips = method, warn, gossips
        self.watching, self._steps = enabled, 0
        self._last: dict[str, tuple[NDArray[Any], bool]] = {}

    def see(
        self,
        name: str,
        shape: Sequence[int],
        rows: NDArray[Any],
        squares: NDArray[Any],
        optimizer: str,
        *,
        sparse: bool,
    ) -> None:
        """Look at the gradient of a table.

        Args:
            name: of the parameter.
            shape: of the parameter.
            rows: the indices of the rows that are not zero.
            squares: their squared norms.
            optimizer: the name of its class.
            sparse: whether the gradient is a sparse tensor.
        """
        if not (self.watching and rows.size and np.isfinite(squares).all()):
            return
        used, squares = np.unique(rows), squares.astype(np.float64)
        before, was_rare = self._last.get(name, (used, False))
        rare = bool(squares[~np.isin(rows, before)].sum() > NEW * squares.sum())
        self._last[name] = used, rare
        if not (rare and was_rare):
            return
        learns_less = self._gossips and "SGD" not in optimizer
        wasteful = sparse and np.prod(shape) >= LARGE and used.size * UNUSED < shape[0]
        if learns_less or wasteful:
            start = f"a batch uses {used.size} of the {shape[0]} rows of {name!r}, and the next "
            parts = [self._learning(optimizer)] * learns_less + [self._traffic()] * bool(wasteful)
            self._warn("rare rows", " ".join([f"{start}batch mostly others.", *parts]))

    def seen(self) -> None:
        """``see`` has been given all gradients of one reduction."""
        self._steps += 1
        if self._steps >= STEPS:
            self.watching, self._last = False, {}

    def _learning(self, optimizer: str) -> str:
        return (
            f"With {optimizer} and method {self._method!r} such rare rows learn more slowly than "
            "with Horovod: an optimizer that normalizes gradients moves a row by one step on the "
            "node that has used it, and mixing divides this step by the number of nodes. Pass "
            f'recipe="accurate" to {name_of("DistributedOptimizer")}, or train the table with SGD.'
        )

    def _traffic(self) -> str:
        remedy = either(
            horovod=' To send only the rows, as Horovod does, use hvd.init(horovod_scope="world") '
            'and give the table a DistributedOptimizer with method="allreduce".',
            attach="",
        )
        return (
            f"Its gradient is sparse, but method {self._method!r} sends the whole table between "
            f"nodes.{remedy}"
        )
