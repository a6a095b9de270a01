"""Cuts the address space for rounds that send one of H parts of the model, each in its turn.

The model is cut into equal stripes of whole blocks, and every H-th stripe has the same turn. So all
turns have about as many bytes, and each is spread over all layers and all shards. Neither depends
on the number of nodes, which own the stripes of a turn in rotation.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise

from gossip_hvd.buffer.layout import Chunk, ChunkGrid, Layout, even_cuts

BLOCK = 4096
"""Values that a sparse codec treats together."""

STRIPES = 8
"""Of each turn, at least, if the model has so many blocks."""

LARGEST = 128
"""Blocks of a chunk, so that its arrays stay in the processor's cache while it is merged."""


def turn_grid(layout: Layout, turns: int, nodes: int, ranges: Iterable[int]) -> ChunkGrid:
    """The chunks of all turns; unit h n + j has those of turn h that node j owns.

    Args:
        layout: of the model.
        turns: H.
        nodes: n.
        ranges: into how many equal ranges nodes cut the model for their ranks.
    """
    block = BLOCK * max((field.itemsize for field in layout.fields), default=1)
    blocks = -(-layout.nbytes // block)
    stripe = max(1, blocks // (STRIPES * turns))
    even = nodes // math.gcd(nodes, STRIPES)
    pieces = min(stripe, even * -(-stripe // (even * LARGEST)))
    units = {
        (first + stripe * i // pieces) * block: turn * nodes + (turn + place * pieces + i) % nodes
        for turn in range(turns)
        for place, first in enumerate(range(turn * stripe, blocks, turns * stripe))
        for i in range(pieces)
    }
    grains = layout.grains
    dtypes = {g[0]: g[2] for i, g in enumerate(grains) if not i or g[2] != grains[i - 1][2]}
    # A block is split where a dtype or a shard ends; the blocks behind it keep their addresses.
    ends = {*dtypes, *(cut for count in ranges for cut in even_cuts(layout.nbytes, count))}
    cuts = {*units, *ends, *(-(-end // block) * block for end in ends)}
    unit_starts, dtype_starts = sorted(units), list(dtypes)
    chunks = (
        Chunk(
            index,
            units[unit_starts[bisect_right(unit_starts, a) - 1]],
            a,
            b,
            dtypes[dtype_starts[bisect_right(dtype_starts, a) - 1]],
        )
        for index, (a, b) in enumerate(pairwise(sorted(c for c in cuts if c <= layout.nbytes)))
    )
    names = (f"turn {turn}, part {node}" for turn in range(turns) for node in range(nodes))
    return ChunkGrid(tuple(chunks), tuple(names))
