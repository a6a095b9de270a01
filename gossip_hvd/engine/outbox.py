"""What a rank sends of each cell of a stage: its values where they lie, or a copy of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from gossip_hvd.buffer.formats import Format
from gossip_hvd.buffer.layout import Cell
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.numpy_compat import cast_into
from gossip_hvd.engine.cells import Key, SlotState
from gossip_hvd.engine.lane import Arena
from gossip_hvd.engine.narrow import Narrow
from gossip_hvd.engine.values import Values
from gossip_hvd.methods.contract import Slots


@dataclass
class Outbox:
    """Makes the messages of one stage.

    Attributes:
        values: this rank's.
        arena: memory for copies.
        narrow: writes values in 8 bits or less.
        late: whether the program changes the values before they are merged.
        instead: the method's ``message`` for a slot and unit; None if it always sends the values.
        before: what a stopped job had sent of each cell, and its message if that is known.
        key: of the random numbers with which this node rounds its part in a mean.
        final: whether the stage is the round's last, in which a mean sends its results.
        read: gives the values of the next cells of a late flight; None for those in memory.
    """

    values: Values
    arena: Arena
    narrow: Narrow
    late: bool
    instead: Callable[[str, int, Slots], Array | None] | None
    before: Mapping[Key, tuple[Bytes, Bytes | None]]
    key: int
    final: bool
    read: Callable[[Cell, Bytes], None] | None = None

    def put(self, state: SlotState, *, copied: bool) -> Bytes:
        """The message of a cell; ``copied`` if the last merge has left its values in the arena.

        Raises:
            FloatingPointError: if the wire would round a finite value to infinity.
        """
        cell, place, memory = state.cell, state.cell.place, self.values.memory
        if cell.scaled:
            return self._in_bits(state, cell.scaled)
        other = self._other(state)
        lying = None if copied or self.late else memory.stretch(state.slot, place.start, place.stop)
        # From where the values lie; then their merge must wait until they are sent.
        unchanged = other is None and not self.late and not cell.rounded
        if unchanged and lying is not None:
            state.in_place = bool(state.sources)
            return lying
        # From a copy; if the values may differ from it, their merge subtracts it.
        outgoing = self.arena.place(state.key, cell.copied)[: cell.copied]
        copy, message = cell.parts(outgoing)
        if not unchanged:
            state.copy, state.outgoing = copy, outgoing
        if self.before:
            return self._as_before(state, copy, message)
        source = copy
        if other is not None:
            cast_into(other, out=copy)
        elif cell.dtype != cell.own:
            cast_into(self.values.of(state.slot, place), out=copy)
        elif cell.width and lying is not None and not self.late and self.instead is None:
            source = lying.view(cell.own)  # They stay until a narrow wire has been written.
        elif not copied:
            (self.read or partial(self._read, state.slot))(place, outgoing[: cell.seen])
        if cell.width:
            self.narrow.take(state, source, message)
        return message

    def _read(self, slot: str, place: Cell, out: Bytes) -> None:
        self.values.memory.read(slot, place.start, place.stop, out)

    def _in_bits(self, state: SlotState, scaled: Format) -> Bytes:
        """A message of a rounded mean. The sender of a result takes what all others read."""
        cell, place = state.cell, state.cell.place
        message = self.arena[state.key][: cell.nbytes]
        scaled.write(self.values.of(state.slot, place), self.key, place.start, message)
        if self.final:
            result = cell.unscaled(message).view(np.uint8)
            self.values.memory.write(state.slot, place.start, place.stop, result)
        return message

    def _other(self, state: SlotState) -> Array | None:
        cell = state.cell
        if self.read and cell.dtype != cell.own:
            self.read(cell.place, values := np.empty(cell.place.nbytes, np.uint8))
            return values.view(cell.own)
        if self.instead is None or self.before or self.read:
            return None
        with self.values.opened(state.cell.place) as views:
            return self.instead(state.slot, state.cell.place.unit, views)

    def _as_before(self, state: SlotState, copy: Array, message: Bytes) -> Bytes:
        """Put out what a stopped job had sent; peers read it in full if its message is unknown."""
        values, written = self.before[state.key]
        copy.view(np.uint8)[...] = values
        if written is not None:
            message[...] = written
        elif state.cell.width:
            self.narrow.take(state, copy, message, in_full=True)
        return message
