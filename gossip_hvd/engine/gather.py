"""The gather in a node: every rank gets from its siblings the cells that they have mixed.

A cell that lies in one piece of memory is sent and received in place. A cell of several small
parameters is copied; the memory for such copies is limited.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Set
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.chunks import Key
from gossip_hvd.methods.plan import SHARED_SLOTS, Round
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

if TYPE_CHECKING:
    from gossip_hvd.engine.rank_context import RankContext


NOTHING: Bytes = np.empty(0, np.uint8)

WINDOW = 1 << 23
"""Bytes of cells in several pieces that are received at once."""


@dataclass(slots=True, eq=False, kw_only=True)
class ScatteredChunk(Message):
    """A cell in several pieces of memory: it is received apart and then scattered."""

    slot: str
    place: Chunk


class Gather:
    """Receives cells into place; sends each of this rank's cells once it is released.

    Args:
        ctx: this rank's.
        round_: its transfers tell which units change.
        sequence: of the flight.
        discards: whether this rank keeps its own values, and only lets the siblings' arrive.
    """

    def __init__(
        self, ctx: RankContext, round_: Round, sequence: int, *, discards: bool = False
    ) -> None:
        self._ctx, self._sequence, self._discards = ctx, sequence, discards
        touched = dict.fromkeys(
            (stage.grid, t.slot, t.unit)
            for stage in round_.stages
            for t in (*stage.receives, *stage.sends)
            if t.slot in SHARED_SLOTS
        )
        self._mine: dict[tuple[str, str, int], Chunk] = {}
        self._pieces: deque[ScatteredChunk] = deque()
        self._window = WINDOW
        in_place: list[Message] = []
        for grid, slot, unit in touched:
            for cell in ctx.grid(grid).by_unit[unit]:
                holder = ctx.holder(grid, cell, ctx.node)
                if holder == ctx.rank:
                    self._mine[grid, slot, cell.index] = cell
                    continue
                tag = self._tag(grid, slot, cell)
                data = ctx.values.memory.stretch(slot, cell.start, cell.stop)
                if data is None or discards:  # its memory comes with the receive
                    piece = ScatteredChunk(holder, tag, NOTHING, cell.index, slot=slot, place=cell)
                    self._pieces.append(piece)
                else:
                    in_place.append(Message(holder, tag, data, cell.index))
        holders = [message.peer for message in (*in_place, *self._pieces)]
        self._exchange = Exchange(ctx.wire, sequence, 0, holders, gated=False, record=ctx.record)
        self._exchange.receive(in_place)
        self._receive_pieces()

    @property
    def done(self) -> bool:
        """True once every cell has been released, sent and received."""
        return not self._mine and self._exchange.done

    def poll(self) -> None:
        """Poll the messages."""
        for _, message in self._exchange.poll():
            if isinstance(message, ScatteredChunk):
                cell, memory = message.place, self._ctx.values.memory
                if not self._discards:
                    memory.write(message.slot, cell.start, cell.stop, message.data)
                self._window += cell.nbytes
        self._receive_pieces()

    def release(self, grid: str, slot: str, index: int) -> None:
        """This rank's cell has its final values: send it to all siblings."""
        cell = self._mine.pop((grid, slot, index), None)
        if cell is None:
            return
        memory = self._ctx.values.memory
        data = memory.stretch(slot, cell.start, cell.stop)
        if data is None:
            data = np.empty(cell.nbytes, np.uint8)
            memory.read(slot, cell.start, cell.stop, data)
        tag, siblings = self._tag(grid, slot, cell), self._ctx.siblings
        self._exchange.send(Message(rank, tag, data, index) for rank in siblings)

    def release_all(self, grid: str | None = None, *, but: Set[Key]) -> None:
        """Release every cell, except those of ``grid`` whose (slot, index) is in ``but``."""
        for name, slot, index in list(self._mine):
            if name != grid or (slot, index) not in but:
                self.release(name, slot, index)

    def outstanding(self) -> list[tuple[str, Message]]:
        """Messages still under way."""
        return self._exchange.outstanding()

    def _receive_pieces(self) -> None:
        """Post receives of cells in several pieces, as far as the window allows."""
        while self._pieces and self._window > 0:
            piece = self._pieces.popleft()
            piece.data = np.empty(piece.place.nbytes, np.uint8)
            self._window -= piece.data.nbytes
            self._exchange.receive([piece])

    def _tag(self, grid: str, slot: str, cell: Chunk) -> int:
        # A round may change one slot in both grids, whose cells have the same numbers.
        part = int(grid == "parts")
        return tag_of("gather", self._sequence, part, cell.index, SHARED_SLOTS.index(slot))
