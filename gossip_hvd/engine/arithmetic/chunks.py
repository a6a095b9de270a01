"""The chunks of one rank as they travel.

From top to bottom: which codec a slot has, the size of a chunk's message (``ChunkFormat``), how far
it has come in a stage (``ChunkState``), and its staging memory (``Buffers``).

``wire_dtype="int4"`` names the codec of the weights; the optimizer state then travels in 16 bits.
``"int4+int8"`` also names the codec of that state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, product
from typing import Any, Literal

import numpy as np

from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import ALIGN, LARGEST_MESSAGE, Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, accumulator, dtype_of
from gossip_hvd.compression.codec import CODECS, Codec, Plain
from gossip_hvd.compression.relative import RelativeCodec
from gossip_hvd.compression.rows import RowGrid, Rows
from gossip_hvd.errors import unknown
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE, WEIGHTS, Transfer
from gossip_hvd.transport.exchange import Message

Key = tuple[str, int]
"""A payload slot and the index of a chunk in the stage's grid."""

Kind = Literal["array", "encoded", "relative", "mean", "sparse"]
"""How the engine treats a chunk's messages; ``coders`` has a class for each."""

_RELATIVE = [name for name, codec in CODECS.items() if codec.relative]

NARROW = {name: {WEIGHTS: name} for name in _RELATIVE} | {
    f"{weights}+{state}": {WEIGHTS: weights, MOMENTUM: state, VARIANCE: state}
    for weights, state in product(_RELATIVE, repeat=2)
}
"""For each ``wire_dtype`` with relative codecs, the slots that have one, and its name."""


def narrow_slots(wire_dtype: str | None) -> Mapping[str, str]:
    """The slots that have a relative codec on this wire, and its name."""
    return NARROW.get(wire_dtype or "", {})


def wire_dtypes() -> list[str]:
    """Every name that ``wire_dtype`` may be."""
    return list(dict.fromkeys([*(name for name, c in CODECS.items() if c.gossips), *NARROW]))


def codec_of(wire_dtype: str | None, slot: str, chunk: Chunk) -> Codec:
    """The codec of one slot of a chunk in gossip.

    Raises:
        ConfigError: if there is no such ``wire_dtype``.
    """
    if wire_dtype is None:
        return Plain(chunk.dtype)
    name = NARROW[wire_dtype].get(slot, "bfloat16") if wire_dtype in NARROW else wire_dtype
    codec = CODECS.get(name)
    if codec is None or not codec.gossips:
        raise unknown("wire_dtype", wire_dtype, wire_dtypes())
    if slot != WEIGHTS and codec.dtype is None and not codec.relative:
        codec = CODECS["bfloat16"]
    return codec.fitted([chunk])


def mean_codec(
    name: str | Codec | None, chunks: Sequence[Chunk], layout: Layout | None
) -> Codec | None:
    """The codec of one message with neighbouring chunks in a stage; None if it names none."""
    codec = named_mean_codec(name)
    return codec.fitted(chunks, layout) if codec and chunks else None


def named_mean_codec(name: str | Codec | None) -> Codec | None:
    """Return the codec that a stage of a mean names; None if it names none.

    Raises:
        ConfigError: if a mean has no such codec.
    """
    if name is None or isinstance(name, Codec):
        return name
    if name not in CODECS or CODECS[name].relative:
        raise unknown("codec of a mean", name, [n for n, c in CODECS.items() if not c.relative])
    return CODECS[name]


@dataclass(slots=True, eq=False)
class ChunkFormat:
    """One payload slot of a chunk as it travels, in every round.

    Attributes:
        place: its addresses.
        codec: of its messages.
        in_mean: whether it belongs to a quantized mean, whose senders keep no copy of the values.
        rows: those of a relative codec; None for other codecs.
        kind: how its messages are treated.
        encoded: whether the copy of what is sent holds the values and, behind them, the message.
        dtype: of the values in that copy, which are those that a peer gets.
        size: number of values.
        nbytes: on the wire.
        copied: bytes of the copy.
        seen: bytes of the values in it.
        change: bytes of memory for its change; 0 if this has room where the values are received.
        own: the dtype of its values in memory.
        rounded: whether a peer gets other values than those in memory.
        wide: the dtype in which they are mixed.
    """

    place: Chunk
    codec: Codec
    in_mean: bool = False
    rows: Rows | None = None
    kind: Kind = field(init=False)
    encoded: bool = field(init=False)
    dtype: np.dtype[Any] = field(init=False)
    size: int = field(init=False)
    nbytes: int = field(init=False)
    copied: int = field(init=False)
    seen: int = field(init=False)
    change: int = field(init=False)
    own: np.dtype[Any] = field(init=False)
    rounded: bool = field(init=False)
    wide: np.dtype[Any] = field(init=False)

    def __post_init__(self) -> None:
        own, codec = dtype_of(self.place.dtype), self.codec
        self.own, self.wide, self.size = own, accumulator(own), self.place.nbytes // own.itemsize
        if self.in_mean:
            self.kind, self.dtype = "sparse" if codec.sparse else "mean", np.dtype(np.uint8)
        elif codec.dtype is not None:
            self.kind, self.dtype = "array", codec.dtype
        else:
            self.kind, self.dtype = "relative" if codec.relative else "encoded", np.dtype("float32")
        self.encoded = self.kind in ("encoded", "relative")
        self.rounded = self.encoded or self.dtype != own
        self.seen, self.nbytes = self.size * self.dtype.itemsize, codec.nbytes(self.size)
        if isinstance(codec, RelativeCodec):
            self.nbytes = codec.nbytes(self.size, self.rows)
        if codec.sparse:  # The message is all that is kept.
            self.seen = self.nbytes
        self.copied = self.nbytes + self.encoded * self.seen
        fits = not self.encoded and self.dtype == self.wide
        self.change = 0 if fits else aligned(self.size * self.wide.itemsize)

    def parts(self, copy: Bytes) -> tuple[Array, Bytes]:
        """The values and the message in a copy of what is sent."""
        values = copy[: self.seen].view(self.dtype)
        return values, copy[self.copied - self.nbytes : self.copied]


def on_wire(
    place: Chunk, slot: str, wire_dtype: str | None, rows: RowGrid | None = None
) -> ChunkFormat:
    """One slot of the chunk as it travels in gossip; without ``rows`` it counts as one tensor."""
    codec = codec_of(wire_dtype, slot, place)
    return ChunkFormat(place, codec, rows=rows.of(place) if rows and codec.relative else None)


def largest_chunk(message: int, dtype: str, wire_dtype: str | None) -> int:
    """Bytes in memory of the largest chunk whose weights are sent in a message of this size.

    So a message takes the same time on the link whatever the wire, and quantized ones have fewer
    chunks, each of which costs processor time.

    Args:
        message: its bytes, not counting the heads of rows.
        dtype: of the weights.
        wire_dtype: how they are rounded on the wire, or None.

    Example:
        >>> from gossip_hvd.engine.arithmetic.chunks import largest_chunk
        >>> largest_chunk(1024, "float32", None), largest_chunk(1024, "float32", "int8")
        (1024, 4096)
    """
    bits = codec_of(wire_dtype, WEIGHTS, Chunk(0, 0, 0, ALIGN, dtype)).bits
    held = message * 8 * dtype_of(dtype).itemsize // bits
    return min(held // ALIGN * ALIGN, LARGEST_MESSAGE)


def aligned(nbytes: int) -> int:
    """The next multiple of ``ALIGN``."""
    return -(-nbytes // ALIGN) * ALIGN


@dataclass(slots=True, eq=False)
class ChunkState:
    """One payload slot of a chunk, from the plan until it is mixed.

    Attributes:
        slot: its name.
        format: how it travels.
        sources: each transfer that brings values, and the rank that sends them.
        destinations: the ranks that get this rank's values.
        received: each transfer, and the memory that its values are received into.
        outgoing: the memory that holds a copy of what this rank sends; None if there is none.
        room: the memory for the change, if it may be computed before it is applied.
        change: what applying it adds, if it is known; then ``received`` is no longer valid.
        copy: this rank's values as they were sent; None if memory keeps them until then.
        subtracted: what mixing subtracts in place of ``copy``, once the messages have been read.
        fused: True if one loop is meant to decode and to mix it, so that it has no ``room``.
        in_place: True if applying it must wait for the sends, which read the same memory.
        renewed: True if applying it has put the result into ``copy`` too, for the next round.
        detached: True if its unfinished sends have memory of their own; see ``late_sends.py``.
        missing: messages that must be complete before it is applied.
        pending: its unfinished sends, plus 1 until it is applied; at 0 its memory is free.
        key: the slot's name and the chunk's index.
        tag: of its messages.
        fetching: ends when a GPU has written what this rank sends; None if the host has.
    """

    slot: str
    format: ChunkFormat
    sources: list[tuple[Transfer, int]] = field(default_factory=list)
    destinations: list[int] = field(default_factory=list)
    received: list[tuple[Transfer, Array]] = field(default_factory=list)
    room: Array | None = None
    change: Array | None = None
    outgoing: Bytes | None = None
    copy: Array | None = None
    subtracted: Array | None = None
    fused: bool = False
    in_place: bool = False
    renewed: bool = False
    detached: bool = False
    missing: int = 0
    pending: int = 0
    key: Key = field(init=False)
    tag: int = 0
    fetching: Event | None = None

    def __post_init__(self) -> None:
        self.key = self.slot, self.format.place.index

    @property
    def sent(self) -> Array | None:
        """The s of x ← x + Σ w (r − s), once the messages have been read; None if it is x."""
        return self.copy if self.subtracted is None else self.subtracted

    def fetched(self) -> None:
        """Wait until the host may read what this rank sends."""
        if self.fetching is not None:
            self.fetching.wait()


@dataclass(slots=True, eq=False, kw_only=True)
class ChunkMessage(Message):
    """A message with the values of one slot of a chunk."""

    state: ChunkState


def pageable(nbytes: int) -> Bytes:
    """Allocate ordinary memory."""
    return np.empty(nbytes, np.uint8)


class Arena:
    """One block of memory with a place for each slot and chunk.

    If the next round asks for the same sizes, every place stays where it is.

    Attributes:
        allocate: gives so many bytes.
    """

    def __init__(self) -> None:
        self._memory: Bytes = np.empty(0, np.uint8)
        self._sizes: dict[Key, int] = {}
        self._starts: dict[Key, int] = {}
        self._total = 0
        self.allocate: Callable[[int], Bytes] = pageable

    @property
    def nbytes(self) -> int:
        """Bytes held."""
        return int(self._memory.nbytes)

    def lay(self, sizes: Mapping[Key, int]) -> None:
        """Give each key a place of so many bytes; memory is allocated at the first use."""
        if sizes != self._sizes:
            self._sizes = dict(sizes)
            *starts, self._total = accumulate(sizes.values(), initial=0)
            self._starts = dict(zip(sizes, starts, strict=True))

    def place(self, key: Key, size: int) -> Bytes:
        """The place of ``key``, or new memory if it has none."""
        return self[key] if key in self._starts else np.empty(size, np.uint8)

    def __getitem__(self, key: Key) -> Bytes:
        """The place of ``key``."""
        if self._total > self._memory.nbytes:
            self._memory = self.allocate(self._total)
        start = self._starts[key]
        return self._memory[start : start + self._sizes[key]]


class Buffers:
    """The staging memory of one flight; flights that follow each other share it."""

    def __init__(self) -> None:
        self.incoming, self.outgoing = Arena(), Arena()

    @cached_property
    def second(self) -> Buffers:
        """Those of a second stage that runs beside the first."""
        return Buffers()

    def lay(self, incoming: Mapping[Key, int], outgoing: Mapping[Key, int]) -> None:
        """See ``Arena.lay``."""
        self.incoming.lay(incoming)
        self.outgoing.lay(outgoing)


@dataclass(frozen=True)
class SentSnapshot:
    """Holds what a delayed flight has sent to its peers, enough to send it again.

    All values are in the order of their addresses, so that a job whose chunks have other sizes can
    send them too. Only what was written for a quantized wire depends on the chunks.

    Attributes:
        note: the node's note.
        values: by slot, the values that its peers get; empty to send those in memory.
        starts: the first address of each chunk.
        written: the messages of a quantized wire, end to end.
    """

    note: Array
    values: dict[str, Bytes]
    starts: tuple[int, ...] = ()
    written: Bytes = field(default_factory=lambda: np.empty(0, np.uint8))

    @classmethod
    def of(cls, note: Array, sent: Iterable[ChunkState]) -> SentSnapshot:
        """A copy of what has been sent."""
        values: dict[str, list[Bytes]] = {}
        written = [np.empty(0, np.uint8)]
        states = in_order(sent)
        for state in states:
            assert state.outgoing is not None  # a late flight sends copies
            copy, message = state.format.parts(state.outgoing)
            values.setdefault(state.slot, []).append(copy.view(np.uint8))
            if state.format.encoded:
                written.append(message)
        together = {slot: np.concatenate(parts) for slot, parts in values.items()}
        return cls(note.copy(), together, starts_of(states), np.concatenate(written))

    def by_chunk(self, states: Iterable[ChunkState]) -> dict[Key, tuple[Bytes, Bytes | None]]:
        """For each state the values to send, and their message if it was written for its chunk."""
        ordered = in_order(states)
        encoded = [state for state in ordered if state.format.encoded]
        sizes = [state.format.nbytes for state in encoded]
        written: dict[Key, Bytes] = {}
        if self.starts == starts_of(ordered) and self.written.size == sum(sizes):
            written = dict(zip((s.key for s in encoded), cut(self.written, sizes), strict=True))
        found: dict[Key, tuple[Bytes, Bytes | None]] = {}
        for slot, values in self.values.items():
            its = [state for state in ordered if state.slot == slot]
            parts = cut(values, [state.format.seen for state in its])
            for state, part in zip(its, parts, strict=True):
                found[state.key] = part, written.get(state.key)
        return found


def in_order(states: Iterable[ChunkState]) -> list[ChunkState]:
    """States by the addresses of their chunks."""
    return sorted(states, key=lambda state: state.format.place.start)


def starts_of(states: Iterable[ChunkState]) -> tuple[int, ...]:
    """The first address of each chunk, once."""
    return tuple(dict.fromkeys(state.format.place.start for state in states))


def cut(data: Bytes, sizes: Sequence[int]) -> list[Bytes]:
    """Consecutive parts of these sizes."""
    return [data[end - size : end] for size, end in zip(sizes, accumulate(sizes), strict=True)]
