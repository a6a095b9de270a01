"""How far apart nodes are, row by row: what a wire of 8 bits or less must know before it sends."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import product

import numpy as np

from gossip_hvd import draws
from gossip_hvd.buffer.layout import Cell
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.buffer.residues import ROW, rows_of

OFFSETS = 1 << 32
"""Index of the random numbers for offsets; topologies use smaller ones."""

FORGETS = 0.9
"""How much of an earlier distance is still expected after each round."""


class Distances:
    """How far other nodes' values may be from this node's, for each row of each cell.

    Args:
        cells: those of this rank.
        slots: those that travel in 8 bits or less.

    Attributes:
        rows: float32 distances of all rows; infinite where nothing has been received yet.
    """

    def __init__(self, cells: Iterable[Cell], slots: Iterable[str]) -> None:
        self._places: dict[tuple[str, int], slice] = {}
        count = 0
        for slot, cell in product(slots, cells):
            rows = rows_of(cell.nbytes // dtype_of(cell.dtype).itemsize)
            self._places[slot, cell.index] = slice(count, count + rows)
            count += rows
        self.rows = np.full(count, np.inf, np.float32)

    def of(self, slot: str, cell: Cell) -> Array:
        """Those of one cell; changes are kept."""
        return self.rows[self._places[slot, cell.index]]

    def learn(self, slot: str, cell: Cell, found: Sequence[Array], margin: float) -> None:
        """Expect at most ``margin`` times the distances that were found in this round."""
        known = self.of(slot, cell)
        with np.errstate(over="ignore"):
            largest = np.float32(margin) * np.max(found, axis=0)
        earlier = np.where(np.isfinite(known), np.float32(FORGETS) * known, 0)
        known[...] = np.where(np.isnan(largest), np.inf, np.maximum(largest, earlier))


def completed(distances: Array, theirs: Array, mine: Array) -> Array:
    """The distances that ``read`` has found, and those of the rows that it could not read.

    Args:
        distances: of each row; infinite where it could not be read.
        theirs: the peer's values; only those of the rows that could not be read matter.
        mine: this node's.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        difference = np.abs(theirs - mine)
    largest = np.maximum.reduceat(difference, np.arange(0, mine.size, ROW))
    return np.where(np.isinf(distances), largest, distances)


def values_of(rows: Array, size: int) -> Array:
    """Which of ``size`` values belong to the rows that are True."""
    return np.repeat(rows, ROW)[:size]


def offset_of(seed: int, number: int, cell: Cell) -> float:
    """The offset of a cell's lattices in a round, one of 256 numbers in [0, 1); all nodes agree."""
    return draws.uniform_integer(256, seed, number, cell.index, OFFSETS) / 256
