"""Cuts a model's large tensors into the *slices* that a reduce-scatter gives a node's ranks.

Horovod and NCCL cut a tensor evenly: the j-th rank of a node gets the mean of the j-th slice, and
so carries the parts that lie in it. Other tensors are all-reduced, and any rank can carry them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import pairwise

from gossip_hvd.buffer.layout import ALIGN, Chunk, ChunkGrid, Field, Layout

SMALLEST_SLICE = 1 << 19
"""Bytes. Each slice is at least one part, which costs every rank of the node time in Python."""


def slice_bytes(field: Field, ranks: int) -> int:
    """Return the bytes of a tensor's slices in a node of so many ranks; 0 if it has none."""
    each, rest = divmod(field.nbytes, ranks)
    return each if ranks > 1 and each >= SMALLEST_SLICE and not (rest or each % ALIGN) else 0


def cut_at_slices(grid: ChunkGrid, layout: Layout, node_sizes: Collection[int]) -> ChunkGrid:
    """Return the grid with a further cut wherever a slice begins in one of these nodes."""
    starts = sorted(
        {
            offset + place * each
            for field, offset in zip(layout.fields, layout.offsets, strict=True)
            for ranks in node_sizes
            if (each := slice_bytes(field, ranks))
            for place in range(ranks)
        }
    )
    chunks: list[Chunk] = []
    for chunk in grid.chunks:
        inner = starts[bisect_right(starts, chunk.start) : bisect_left(starts, chunk.stop)]
        for start, stop in pairwise([chunk.start, *inner, chunk.stop]):
            chunks.append(replace(chunk, index=len(chunks), start=start, stop=stop))
    return ChunkGrid(tuple(chunks), grid.units)


def places_of(chunks: Sequence[Chunk], layout: Layout, ranks: int) -> list[int]:
    """Return the place of each part's rank in a node; the ranks share those in no slice evenly."""
    places, loads = [], [0] * ranks
    for chunk in chunks:
        field = bisect_right(layout.offsets, chunk.start) - 1
        if each := slice_bytes(layout.fields[field], ranks):
            places.append((chunk.start - layout.offsets[field]) // each)
        else:
            places.append(least := loads.index(min(loads)))
            loads[least] += chunk.nbytes
    return places
