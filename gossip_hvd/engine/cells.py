"""The cells of a stage under way: for each payload slot how it travels, and how far it is."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gossip_hvd.buffer.formats import Format, Halves
from gossip_hvd.buffer.layout import ALIGN, LARGEST_MESSAGE, Cell, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, accumulator, dtype_of
from gossip_hvd.buffer.residues import WIDTHS, Width
from gossip_hvd.buffer.rotated import RotatedBlocks
from gossip_hvd.buffer.scaled import Scaled
from gossip_hvd.engine.widths import wire_of
from gossip_hvd.methods.plan import HALF, WEIGHTS, Stage, Transfer
from gossip_hvd.transport.exchange import Message

Key = tuple[str, int]
"""A payload slot and the index of a cell in the stage's grid."""


@dataclass(slots=True, eq=False)
class CellState:
    """One payload slot of a cell as it travels, in every round.

    Attributes:
        place: its addresses.
        dtype: of its values as a peer gets them.
        width: how many bits each value has on the wire; None for all bits of ``dtype``.
        scaled: the format of its messages in a rounded mean, whose ``dtype`` is bytes; else None.
        size: number of values.
        nbytes: on the wire.
        copied: bytes of a copy of what is sent: the values and, if they are not the message
            themselves, the message.
        seen: bytes of the values as a peer gets them.
        room: bytes of memory to receive it once, so that what follows is aligned.
        change: bytes of memory for its change; 0 if this has room where the values are received.
        own: the dtype of its values in memory.
        rounded: whether a peer gets other values than those in memory.
        wide: the dtype in which they are mixed.
    """

    place: Cell
    dtype: np.dtype[Any]
    width: Width | None = None
    scaled: Format | None = None
    size: int = field(init=False)
    nbytes: int = field(init=False)
    copied: int = field(init=False)
    seen: int = field(init=False)
    room: int = field(init=False)
    change: int = field(init=False)
    own: np.dtype[Any] = field(init=False)
    rounded: bool = field(init=False)
    wide: np.dtype[Any] = field(init=False)

    def __post_init__(self) -> None:
        own = self.own = dtype_of(self.place.dtype)
        self.wide = accumulator(own)
        self.size = self.place.nbytes // own.itemsize
        self.seen = self.copied = self.nbytes = self.size * self.dtype.itemsize
        self.rounded = self.dtype != own or self.width is not None
        if self.width is not None:
            self.nbytes = self.width.nbytes(self.size)
            self.copied += self.nbytes
        if self.scaled is not None:
            self.copied = self.nbytes = self.scaled.nbytes(self.size)
        self.room = aligned(self.nbytes)
        fits = self.width is None and self.dtype == self.wide
        self.change = 0 if fits else aligned(self.size * self.wide.itemsize)

    def parts(self, copy: Bytes) -> tuple[Array, Bytes]:
        """The values and the message in a copy of what is sent."""
        values = copy[: self.seen].view(self.dtype)
        return values, copy[self.copied - self.nbytes : self.copied]

    def unscaled(self, message: Bytes) -> Array:
        """The values in a message of a rounded mean; what overflows does so on all nodes."""
        assert self.scaled is not None
        with np.errstate(over="ignore"):
            return self.scaled.read(message).astype(self.own, copy=False)


def on_wire(place: Cell, slot: str, wire_dtype: str | None) -> CellState:
    """One slot of the cell as it travels; a wire of 16 bits rounds float32 and float64 only."""
    wire_dtype = wire_of(slot, wire_dtype)
    if wire_dtype in WIDTHS:
        return CellState(place, np.dtype(np.float32), WIDTHS[wire_dtype])
    rounds = wire_dtype is not None and place.dtype in ("float32", "float64")
    return CellState(place, dtype_of(wire_dtype if rounds else place.dtype))


def format_of(stage: Stage, layout: Layout, cells: Sequence[Cell]) -> Format | None:
    """The format of one message for neighbouring cells; None unless the stage is a rounded mean."""
    if not (stage.bits and cells):
        return None
    if stage.bits == HALF:
        return Halves("bfloat16" if cells[0].dtype == "bfloat16" else "float16")
    if stage.rotated:
        return RotatedBlocks(stage.bits, layout, cells)
    return Scaled(stage.bits, dtype_of(cells[0].dtype).itemsize)


def in_bits(place: Cell, stage: Stage, layout: Layout) -> CellState:
    """The cell as it travels in a rounded mean."""
    return CellState(place, np.dtype(np.uint8), scaled=format_of(stage, layout, [place]))


def largest_cell(message: int, dtype: str, wire_dtype: str | None) -> int:
    """Bytes in memory of the largest cell whose weights are sent in a message of this size.

    So a message takes the same time on the link whatever the wire, and the narrow ones have fewer
    cells, each of which costs processor time.

    Args:
        message: its bytes, not counting the heads of rows.
        dtype: of the weights.
        wire_dtype: how they are rounded on the wire, or None.

    Example:
        >>> from gossip_hvd.engine.cells import largest_cell
        >>> largest_cell(1024, "float32", None), largest_cell(1024, "float32", "int8")
        (1024, 4096)
    """
    sample = on_wire(Cell(0, 0, 0, ALIGN, dtype), WEIGHTS, wire_dtype)
    bits = 8 * sample.dtype.itemsize if sample.width is None else sample.width.bits
    held = message * 8 * dtype_of(dtype).itemsize // bits
    return min(held // ALIGN * ALIGN, LARGEST_MESSAGE)


def aligned(nbytes: int) -> int:
    """The next multiple of ``ALIGN``."""
    return -(-nbytes // ALIGN) * ALIGN


@dataclass(slots=True, eq=False)
class SlotState:
    """One payload slot of a cell, from the plan until it is mixed.

    Attributes:
        slot: its name.
        cell: the cell.
        sources: each transfer that brings values, and the rank that sends them.
        destinations: the ranks that get this rank's values.
        received: each transfer, and the memory that its values are received into.
        outgoing: the memory that holds a copy of what this rank sends; None if there is none.
        room: the memory for the change, if it may be computed before the merge.
        change: what the merge adds, if it is known; then ``received`` is no longer valid.
        copy: this rank's values as they were sent; None if memory keeps them until the merge.
        in_place: True if the merge must wait for the sends, which read the same memory.
        renewed: True if the merge has put its result into ``copy`` too, for the next round.
        missing: messages that must be complete before the merge.
        pending: its sends and merges that are not complete; at 0 the next round may use its memory.
        key: the slot's name and the cell's index.
        fetching: waits until a card has written what this rank sends; None if the host has.
    """

    slot: str
    cell: CellState
    sources: list[tuple[Transfer, int]] = field(default_factory=list)
    destinations: list[int] = field(default_factory=list)
    received: list[tuple[Transfer, Array]] = field(default_factory=list)
    room: Array | None = None
    change: Array | None = None
    outgoing: Bytes | None = None
    copy: Array | None = None
    in_place: bool = False
    renewed: bool = False
    missing: int = 0
    pending: int = 0
    key: Key = field(init=False)
    fetching: Callable[[], None] | None = None

    def __post_init__(self) -> None:
        self.key = self.slot, self.cell.place.index

    def fetched(self) -> None:
        """Wait until the host may read what this rank sends."""
        if self.fetching is not None:
            self.fetching()


@dataclass(slots=True, eq=False, kw_only=True)
class SlotMessage(Message):
    """A message with the values of one slot of a cell."""

    state: SlotState

    def complete(self) -> None:
        """Wait for values that come from a card."""
        self.state.fetched()
