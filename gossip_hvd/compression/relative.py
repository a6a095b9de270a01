"""The interface of codecs whose messages are decoded against the receiver's own values.

Values go in rows. A receiver that is too far from the sender cannot decode a row, and is sent it
again in full. So a sender keeps an estimate of how far its peers are in each row.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from itertools import product
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec, Side

ROW = 512
"""Values of one row; the last row of a chunk may be shorter."""

FORGETS = 0.9
"""How much of an earlier distance is still expected after each round."""


class RelativeCodec(Codec):
    """A codec that reads and writes ``Side.own`` and ``Side.distances``.

    Attributes:
        margin: how many times the last difference of two nodes the next one may be.
    """

    relative: ClassVar[bool] = True
    margin: float

    @abstractmethod
    def key(self, seed: int, number: int, chunk: int) -> int:
        """The key of a chunk in a round; all nodes agree."""

    @abstractmethod
    def coarsest(self, messages: Iterable[Bytes], size: int) -> Array:
        """For each row of ``size`` values, the largest step of these messages; 0 if none rounds."""

    def measure(self, message: Bytes, side: Side) -> None:
        """Find ``side.distances``; a codec may have a faster way than to decode."""
        self.decode(message, side)


def rows_of(size: int) -> int:
    """How many rows ``size`` values have."""
    return -(-size // ROW)


def values_of(rows: Array, size: int) -> Array:
    """Which of ``size`` values belong to the rows that are True."""
    return np.repeat(rows, ROW)[:size]


def completed(distances: Array, theirs: Array, mine: Array) -> Array:
    """The distances that ``decode`` has found, and those of the rows that it could not read.

    Args:
        distances: of each row; infinite where it could not be read.
        theirs: the peer's values; only those of the rows that could not be read matter.
        mine: this node's.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        difference = np.abs(theirs - mine)
    largest = np.maximum.reduceat(difference, np.arange(0, mine.size, ROW))
    return np.where(np.isinf(distances), largest, distances)


def raise_to(variance: Array, steps: Array) -> None:
    """Let no second moment be smaller than the step of its row.

    All values of a row are rounded by the same amount, and Adam's step is m/√v. So where v is
    smaller than its rounding, the step would be noise divided by almost nothing. Raising it acts
    like a larger ε. The mean over nodes stays exact for second moments above that step.
    """
    least = np.repeat(steps.astype(variance.dtype), ROW)[: variance.size]
    np.maximum(variance, least, out=variance)


class Distances:
    """How far other nodes' values may be from this node's, for each row of each chunk.

    Args:
        chunks: those of this rank.
        slots: those that have a relative codec.

    Attributes:
        rows: float32 distances of all rows; infinite where nothing has been received yet.
    """

    def __init__(self, chunks: Iterable[Chunk], slots: Iterable[str]) -> None:
        self._places: dict[tuple[str, int], slice] = {}
        count = 0
        for slot, chunk in product(slots, chunks):
            rows = rows_of(chunk.nbytes // dtype_of(chunk.dtype).itemsize)
            self._places[slot, chunk.index] = slice(count, count + rows)
            count += rows
        self.rows = np.full(count, np.inf, np.float32)

    def of(self, slot: str, chunk: Chunk) -> Array:
        """Those of one chunk; changes are kept."""
        return self.rows[self._places[slot, chunk.index]]

    def learn(self, slot: str, chunk: Chunk, found: Sequence[Array], margin: float) -> None:
        """Expect at most ``margin`` times the distances that were found in this round."""
        known = self.of(slot, chunk)
        with np.errstate(over="ignore"):
            largest = np.float32(margin) * np.max(found, axis=0)
        earlier = np.where(np.isfinite(known), np.float32(FORGETS) * known, 0)
        known[...] = np.where(np.isnan(largest), np.inf, np.maximum(largest, earlier))
