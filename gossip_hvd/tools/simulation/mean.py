"""The exact mean over all nodes, in two stages: each node sums one part, and sends it to all.

A plan for this has 4(n−1) transfers on every node, so n² in all. But they are the same for every
node, up to its number. So it is recognised from the plan of one node, and computed without the
others. Its sums have the order that they have in a job, so the bits are the same.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from gossip_hvd.allreduce.buckets import cut_into_parts
from gossip_hvd.allreduce.parts import Part
from gossip_hvd.allreduce.running_rms import RunningRms
from gossip_hvd.buffer.layout import Chunk, ChunkGrid, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.codec import Codec, key_of
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.engine.arithmetic.chunks import mean_codec, named_mean_codec
from gossip_hvd.engine.gradient_mean import is_all_reduce
from gossip_hvd.methods.contract import Arrival
from gossip_hvd.methods.plan import Round
from gossip_hvd.tools.simulation.exchange import Turn
from gossip_hvd.tools.simulation.table import Rows

LIMIT = 1 << 22
"""Elements of all nodes that are summed in one call."""


def is_mean(plan: Round, nodes: int) -> bool:
    """Whether the plan of node 0 is an exact mean: parts go to their owners, and then to all."""
    if len(plan.stages) != 2 or any(stage.grid != "parts" for stage in plan.stages):
        return False
    to_owner, from_owner = plan.stages
    others = range(1, nodes)
    summed = [(node, 0, slot) for slot in plan.slots for node in others]
    shared = [(node, node, slot) for slot in plan.slots for node in others]
    return (
        from_owner.rule == "copy"
        and [(t.peer, t.unit, t.slot) for t in to_owner.receives] == summed
        and [(t.peer, t.unit, t.slot) for t in from_owner.receives] == shared
    )


class PartGrids:
    """The cells of a model's parts, as a job with these ``Layout.ranges`` in its nodes cuts them.

    Attributes:
        of_weights: for all means but the all-reduce of gradients.
        of_gradients: for that, by whether it is quantized.
    """

    def __init__(self, layout: Layout, nodes: int, ranges: Sequence[int]) -> None:
        self.of_weights: ChunkGrid = layout.part_grid(nodes, ranges)
        self.of_gradients = {
            quantized: cut_into_parts(layout, nodes, ranges, quantized=quantized)
            for quantized in (False, True)
        }


class Mean:
    """An exact mean over all nodes; it is computed when it is made.

    Args:
        turn: the round.
        plan: of node 0.
        grids: the cells of the parts; part j is summed by node j.
        rms: of a normalized all-reduce, which all nodes have alike; it is updated here.

    Attributes:
        sent: bytes that each node has sent, notes and empty blocks included.
        links: None, as all nodes wait for all.
    """

    links = None

    def __init__(
        self, turn: Turn, plan: Round, grids: PartGrids, rms: RunningRms | None = None
    ) -> None:
        nodes, size = len(turn.states), turn.table.dtype.itemsize
        self.turn, self.plans = turn, [plan] * nodes
        names, layout = [stage.codec_name for stage in plan.stages], turn.table.layout
        first, second = map(named_mean_codec, names)
        self._is_all_reduce = is_all_reduce(turn.method, plan, nodes)
        quantizes = self._is_all_reduce and first is not None and first.dtype is None
        grid = grids.of_gradients[quantizes] if self._is_all_reduce else grids.of_weights
        self._exact = np.zeros(layout.nbytes // size, bool)  # the columns that are never rounded
        for cell in grid.chunks if quantizes else ():
            part, exact = Part.of(layout, cell, first), self._exact[turn.table.columns(cell)]
            exact[:] = not part.is_quantized
            for piece in part.pieces:
                exact[piece.at : piece.at + piece.size] |= piece.exact_at >= 0
        back = {cell: mean_codec(names[1], [cell], layout) for cell in grid.chunks}
        self._plan, self._grid, self._rms = plan, grid, rms or RunningRms(layout, ())
        self._heard = dict(enumerate(turn.notes)) if turn.notes[0].size else {}
        self._owners = np.concatenate(
            [np.full(cell.nbytes // size, cell.unit) for cell in grid.chunks]
        )
        for slot in plan.slots:
            if whole := mean_codec(names[0], grid.chunks, layout):
                self._round_others(slot, whole)
            if not self._sum_together(slot):
                for cell in grid.chunks:
                    self._sum_alone(slot, cell).scatter()
            self._round_means(slot, {cell: codec for cell, codec in back.items() if codec})
            self._share(slot)
        parts, means = self._bytes_by_part(first), self._bytes_by_part(second)
        self.sent = len(plan.slots) * (parts.sum() - parts + (nodes - 1) * means)
        self.sent += 2 * (turn.ranks.sum() - turn.ranks) * turn.notes[0].nbytes

    def heard(self, node: int) -> dict[int, Array]:
        """The notes that a node has received, by peer."""
        return {peer: note for peer, note in self._heard.items() if peer != node}

    def _bytes_by_part(self, codec: Codec | None) -> Array:
        """Bytes of the messages that hold each part once."""
        found, table = np.zeros(len(self.plans), np.int64), self.turn.table
        for cell in self._grid.chunks:
            if self._is_all_reduce or codec is None:
                found[cell.unit] += Part.of(table.layout, cell, codec).nbytes
            else:
                size = cell.nbytes // table.dtype.itemsize
                found[cell.unit] += codec.fitted([cell], table.layout).nbytes(size)
        return found

    def _round_others(self, slot: str, codec: Codec) -> None:
        """Every node rounds the parts that other nodes sum."""
        table, own = self.turn.table, (self._owners, np.arange(len(self._owners)))
        kept = table[slot][own]
        for node in range(table.nodes):
            self._round(slot, codec, node, table.everything)
        table[slot][own] = kept

    def _round_means(self, slot: str, codecs: Mapping[Chunk, Codec]) -> None:
        """Every owner rounds its means."""
        rms, has_learnt = self._rms, False
        key = key_of(self.turn.states[0].seed, self.turn.number, 0)
        for cell, codec in codecs.items():
            message = self._round(slot, codec, cell.unit, cell)
            if isinstance(codec, Normalized):
                codec.learn(message, rms.side(codec, cell, key), rms.period)
                has_learnt = True
        rms.rounds += has_learnt

    def _round(self, slot: str, codec: Codec, node: int, cell: Chunk) -> Bytes:
        """Replace a node's values by what a receiver gets of them; return the message."""
        turn = self.turn
        values = turn.table[slot][node, turn.table.columns(cell)]
        side = self._rms.side(codec, cell, key_of(turn.states[node].seed, turn.number, node))
        message = np.empty(codec.nbytes(values.size), np.uint8)
        with np.errstate(over="ignore"):
            codec.encode(values, message, side)
            rounded = codec.decode(message, side._replace(out=np.empty(values.size, np.float32)))
            np.copyto(values, rounded, "unsafe", ~self._exact[turn.table.columns(cell)])
        return message

    def _sum_together(self, slot: str) -> bool:
        """Sum all parts as if they were one cell; False if the owners' calls must be apart."""
        turn = self.turn
        same = all(state is turn.states[0] for state in turn.states)
        same &= not self._plan.stages[0].shares
        if not (turn.together.works and same and len({n.tobytes() for n in turn.notes}) == 1):
            return False
        values, nodes = turn.table[slot], len(turn.states)
        width = max(1, LIMIT // nodes)
        for start in range(0, len(self._owners), width):
            part = slice(start, start + width)
            owner = self._owners[part]
            # An owner receives from all others in ascending order.
            received = [
                np.where(owner > k, values[k, part], values[k + 1, part]) for k in range(nodes - 1)
            ]
            # Column c lies in the row of its owner.
            rows = Rows(turn.table, (owner, np.arange(start, start + len(owner))))
            self._apply(0, slot, 0, range(1, nodes), received, rows)
            if not start and not self._is_right(slot, rows):
                return False
            rows.scatter()
        return True

    def _is_right(self, slot: str, together: Rows) -> bool:
        """Compare the first cell, summed alone, with what a call for all has made of it."""
        alone = self._sum_alone(slot, self._grid.chunks[0])
        names, size = list(alone), min(alone[slot].size, together[slot].size)
        return self.turn.together.check(
            [alone[name][:size] for name in names], [together[name][:size] for name in names]
        )

    def _sum_alone(self, slot: str, cell: Chunk) -> Rows:
        """The sum of one cell, as its owner makes it; the table stays as it is."""
        table, columns, owner = self.turn.table, self.turn.table.columns(cell), cell.unit
        others = [node for node in range(len(self.turn.states)) if node != owner]
        rows = Rows(table, (owner, columns))
        received = [table[slot][node, columns] for node in others]
        self._apply(0, slot, owner, others, received, rows)
        return rows

    def _share(self, slot: str) -> None:
        """Every node takes the parts of all others, several at once if the method allows it."""
        table = self.turn.table
        found = table[slot][self._owners, np.arange(len(self._owners))]
        if self.turn.method.standard_mixing:
            table[slot][...] = found
            return
        for node in range(len(self.turn.states)):
            for cell in self._but(node):
                with table.node(node).opened(cell) as rows:
                    self._apply(1, slot, node, (cell.unit,), [found[table.columns(cell)]], rows)

    def _but(self, node: int) -> Iterator[Chunk]:
        """The cells of all others; neighbours are one cell, with the unit of the first."""
        if not self.turn.together.works:
            yield from (cell for cell in self._grid.chunks if cell.unit != node)
            return
        cells, end = self._grid.chunks, 0
        for own in (*self._grid.by_unit[node], None):
            stop = own.index if own else len(cells)
            if stop > end:
                yield replace(cells[end], stop=cells[stop - 1].stop)
            end = stop + 1

    def _apply(
        self,
        stage: int,
        slot: str,
        node: int,
        peers: Sequence[int],
        received: Sequence[Array],
        rows: Mapping[str, Array],
    ) -> None:
        turn = self.turn
        arrival = Arrival(
            self._plan.stages[stage],
            slot,
            node,
            tuple(peers),
            (1.0 if stage else 1.0 / len(turn.states),) * len(peers),
            rows[slot],
            received,
            self._heard,
            turn.notes[node],
            turn.number,
        )
        turn.method.apply(turn.states[node], arrival, rows)
