"""Cuts a model into the rows of a relative codec; the values of a row share one step size.

No row holds values of two tensors. Tensors have their own scales and learning rates, so a step size
that suits one of them may be larger than all values of its neighbour.

The rows belong to the model, not to its messages. So chunks can be joined into buckets, or a bucket
be cut between two tensors, and every value is still rounded as before.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import pairwise

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.mixing import Array, dtype_of

ROW = 512
"""Values of one row; the last row of a tensor or of a chunk may be shorter."""


def rows_of(size: int) -> int:
    """How many rows a tensor of ``size`` values has."""
    return -(-size // ROW)


class Rows:
    """The rows of one message.

    Args:
        parts: the numbers of values in its consecutive parts, each of which begins a new row.

    Attributes:
        size: number of values.
        count: number of rows.
        starts: the index of each row's first value.
        sizes: each row's number of values.
    """

    def __init__(self, *parts: int) -> None:
        edges = np.cumsum([0, *parts]).tolist()
        self.size: int = edges[-1]
        self.starts = np.concatenate([np.arange(a, b, ROW) for a, b in pairwise(edges)])
        self.sizes = np.diff(self.starts, append=self.size).astype(np.int32)
        self.count = self.starts.size

    def spread(self, of_rows: Array) -> Array:
        """Repeat each row's entry for all its values."""
        return np.repeat(of_rows, self.sizes)

    def values_of(self, chosen: Array) -> Array | slice:
        """Return the indices of the values in those rows for which ``chosen`` is true."""
        sizes = self.sizes[chosen]
        if sizes.size == self.count:
            return slice(None)
        ends = sizes.cumsum()
        indices: Array = np.repeat(self.starts[chosen] - ends + sizes, sizes)
        indices += np.arange(indices.size)
        return indices


class RowGrid:
    """The rows of a whole model.

    Args:
        layout: of the model.
        chunks: cover the model; a row begins with each of them, and with each tensor.

    Attributes:
        cuts: these addresses, ascending.
    """

    def __init__(self, layout: Layout, chunks: Iterable[Chunk]) -> None:
        self.cuts = sorted({*layout.offsets, *(chunk.start for chunk in chunks)})
        self._known: dict[tuple[int, int], Rows] = {}

    def edges(self, chunk: Chunk) -> list[int]:
        """Return a chunk's first address, the cuts inside it, and its end."""
        first, last = bisect_right(self.cuts, chunk.start), bisect_left(self.cuts, chunk.stop)
        return [chunk.start, *self.cuts[first:last], chunk.stop]

    def of(self, chunk: Chunk) -> Rows:
        """Return the rows of a chunk that begins and ends at cuts."""
        if (key := (chunk.start, chunk.stop)) not in self._known:
            itemsize = dtype_of(chunk.dtype).itemsize
            self._known[key] = Rows(*((b - a) // itemsize for a, b in pairwise(self.edges(chunk))))
        return self._known[key]
