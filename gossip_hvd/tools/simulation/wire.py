"""What becomes of the nodes' values on the wire, and what each node learns from what arrives."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.numpy_compat import cast_into
from gossip_hvd.compression.codec import Side, key_of
from gossip_hvd.compression.relative import Distances, RelativeCodec, completed, raise_to
from gossip_hvd.compression.rows import RowGrid
from gossip_hvd.engine.arithmetic.applying import too_large
from gossip_hvd.engine.arithmetic.chunks import ChunkFormat, narrow_slots, on_wire, wire_dtypes
from gossip_hvd.errors import unknown
from gossip_hvd.methods.plan import VARIANCE


class Read(NamedTuple):
    """What a node finds in the messages of a relative codec, row by row.

    Attributes:
        distances: from each peer whose values it gets.
        margin: of the codec.
        steps: the coarsest rounding of a second moment; None for other slots.
    """

    distances: list[Array]
    margin: float
    steps: Array | None


Found = Mapping[int, Read]
"""What each node has read."""


class Rounding:
    """How the values of all nodes travel in all rounds that mix.

    Args:
        wire_dtype: to which dtype values are rounded; None for not at all.
        layout: of the model.
        cells: of the segments.
        nodes: how many.
        seed: of the job.

    Raises:
        ConfigError: for an unknown ``wire_dtype``.
    """

    def __init__(
        self, wire_dtype: str | None, layout: Layout, cells: Sequence[Chunk], nodes: int, seed: int
    ) -> None:
        if wire_dtype is not None and wire_dtype not in wire_dtypes():
            raise unknown("wire_dtype", wire_dtype, wire_dtypes())
        self._dtype, self._seed = wire_dtype, seed
        slots = narrow_slots(wire_dtype)
        self._rows = RowGrid(layout, cells)
        unknown_distances = Distances(self._rows, cells, slots)
        self._known = [unknown_distances.unknown() for _ in range(nodes if slots else 0)]

    def distances(self, nodes: Array) -> list[Array]:
        """Return the arrays in which these nodes keep how far their peers are."""
        return [self._known[node].rows for node in nodes if self._known]

    def cell(self, place: Chunk, slot: str, *, mixes: bool) -> ChunkFormat:
        """One slot of the cell as it travels; only mixing may be rounded."""
        return on_wire(place, slot, self._dtype if mixes else None, self._rows)

    def rounded(self, values: Array, cell: ChunkFormat) -> Array:
        """A copy of values, in the dtype in which the peers get them."""
        sent = np.empty_like(values, cell.dtype)
        try:
            cast_into(values, out=sent)
        except FloatingPointError:
            raise too_large("the simulation", self._dtype) from None
        return sent

    def encode(
        self,
        slot: str,
        cell: ChunkFormat,
        number: int,
        values: Array,
        sources: Mapping[int, Sequence[int]],
    ) -> tuple[Found, Array]:
        """Send a chunk whose codec has no dtype.

        A row that a peer cannot read travels again in full. So all peers of a node get the same.

        Args:
            slot: its name.
            cell: the cell.
            number: of the round.
            values: of each node, shape (nodes, elements); replaced by what the peers get.
            sources: the nodes that take part, and the peers whose values each of them gets.

        Returns:
            What the nodes find, for ``learn``, and the bytes that each node sends beside the
            messages: answers, and rows in full.
        """
        codec, found = cell.codec, dict[int, Read]()
        more = np.zeros(len(values), np.int64)
        if not isinstance(codec, RelativeCodec):
            for node in sources:
                key = key_of(self._seed, number, node)
                values[node] = codec.quantized(values[node], key, cell.place.start)
            return found, more
        key, rows = codec.key(self._seed, number), self._rows.of(cell.place)
        messages = {node: np.empty(cell.nbytes, np.uint8) for node in sources}
        for node, message in messages.items():
            own, known = values[node], self._known[node].of(slot, cell.place)
            codec.encode(own, message, Side(key, 0, own, known, rows=rows))
        for node, peers in sources.items():
            seen = (messages[one] for one in (node, *peers))
            steps = codec.coarsest(seen, rows) if slot == VARIANCE else None
            found[node] = Read([], codec.margin, steps)
            for peer in peers:
                distances = np.empty(rows.count, np.float32)
                codec.measure(messages[peer], Side(key, 0, values[node], distances, rows=rows))
                unread = np.isinf(distances)
                if unread.any():
                    distances = completed(distances, values[peer], values[node], rows)
                    more[peer] += 4 * int(rows.sizes[unread].sum())
                found[node].distances.append(distances)
            more[node] += len(peers) * -(-rows.count // 8)
        for node, message in messages.items():
            values[node] = codec.for_mixing(values[node], message, rows, cell.place.dtype)
        return found, more

    def learn(self, slot: str, cell: Chunk, found: Found, mixed: Array) -> None:
        """Keep what the nodes have found, and keep mixed second moments above their rounding."""
        for node, (distances, margin, steps) in found.items():
            if distances:
                self._known[node].learn(slot, cell, distances, margin)
            if steps is not None:
                raise_to(mixed[node], steps, self._rows.of(cell))
