"""The gather in a node: every rank gets from its siblings the chunks that they have mixed.

A chunk that lies in one piece of memory is sent and received in place. A chunk of several small
parameters is copied; the memory for such copies is limited.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.plan import SHARED_SLOTS, Round
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

NOTHING: Bytes = np.empty(0, np.uint8)

WINDOW = 1 << 23
"""Bytes of chunks in several pieces that are received at once."""


@dataclass(slots=True, eq=False, kw_only=True)
class Gathered(Message):
    """A sibling's chunk; if it lies in several pieces, it is received apart and ``scattered``."""

    slot: str
    place: Chunk
    scattered: bool


class Gather:
    """Receives chunks into place; sends each of this rank's chunks once it is released.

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
        self._pieces: deque[Gathered] = deque()
        self._window = WINDOW
        in_place: list[Gathered] = []
        for grid, slot, unit in touched:
            for chunk in ctx.grid(grid).by_unit[unit]:
                holder = ctx.holder(grid, chunk, ctx.node)
                if holder == ctx.rank:
                    self._mine[grid, slot, chunk.index] = chunk
                    continue
                tag = self._tag(grid, slot, chunk)
                data = ctx.values.memory.stretch(slot, chunk.start, chunk.stop)
                scattered = data is None or discards  # Its memory comes with the receive.
                about = holder, tag, NOTHING if data is None else data, chunk.index
                message = Gathered(*about, slot=slot, place=chunk, scattered=scattered)
                (self._pieces if scattered else in_place).append(message)
        holders = [message.peer for message in (*in_place, *self._pieces)]
        self._exchange = Exchange(ctx.wire, sequence, 0, holders, gated=False, record=ctx.record)
        self._exchange.receive(in_place)
        self._receive_pieces()

    @property
    def done(self) -> bool:
        """True once every chunk has been released, sent and received."""
        return not self._mine and self._exchange.done

    def poll(self) -> list[tuple[str, Chunk]]:
        """Poll the messages; returns the slots and chunks that have arrived."""
        arrived = [one for _, one in self._exchange.poll() if isinstance(one, Gathered)]
        for message in arrived:
            if message.scattered:
                chunk, memory = message.place, self._ctx.values.memory
                if not self._discards:
                    memory.write(message.slot, chunk.start, chunk.stop, message.data)
                self._window += chunk.nbytes
        self._receive_pieces()
        return [(message.slot, message.place) for message in arrived]

    def release(self, grid: str, slot: str, index: int) -> None:
        """This rank's chunk has its final values: send it to all siblings."""
        chunk = self._mine.pop((grid, slot, index), None)
        if chunk is None:
            return
        memory = self._ctx.values.memory
        data = memory.stretch(slot, chunk.start, chunk.stop)
        if data is None:
            data = np.empty(chunk.nbytes, np.uint8)
            memory.read(slot, chunk.start, chunk.stop, data)
        tag, siblings = self._tag(grid, slot, chunk), self._ctx.siblings
        self._exchange.send(Message(rank, tag, data, index) for rank in siblings)

    def release_all(self) -> None:
        """Release every chunk that is left."""
        for key in list(self._mine):
            self.release(*key)

    def outstanding(self) -> list[tuple[str, Message]]:
        """Messages still under way."""
        return self._exchange.outstanding()

    def _receive_pieces(self) -> None:
        """Post receives of chunks in several pieces, as far as the window allows."""
        while self._pieces and self._window > 0:
            piece = self._pieces.popleft()
            piece.data = np.empty(piece.place.nbytes, np.uint8)
            self._window -= piece.data.nbytes
            self._exchange.receive([piece])

    def _tag(self, grid: str, slot: str, chunk: Chunk) -> int:
        # A round may change one slot in both grids, whose chunks have the same numbers.
        part = int(grid == "parts")
        return tag_of("gather", self._sequence, part, chunk.index, SHARED_SLOTS.index(slot))
