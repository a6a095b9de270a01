"""Divides each value by its running RMS before another codec quantizes it.

A block shares one scale, so its small values drown in the error of its large ones, and Adam then
magnifies that error. All nodes receive the same mean gradient g, so all can keep the same running
mean square v of each value, and nothing more has to travel:

    sent = Q(x / u) ;   received = u · sent ;   u ≈ √(v / max v)     the maximum is the block's
    v ← v + (g² − v) / 16 ,   and at least 2⁻¹⁴ max v

Only the ratios within a block matter. At first v = 0 and u = 1, so values are quantized as they
are. The first mean says little about the small ones, which begin at 2⁻¹⁰ of the largest v. If it
has half of a block's values, the others are small by chance, and begin at 2⁻³. Their next gradients
would otherwise seem huge, and Adam would keep the error that they cause in their neighbours. A
spike is scaled down to max g² = 16 max v for this update, or it would be all that v remembers. A
mean that is not finite changes nothing.

The few gradients of a rare row would give so noisy a v that it triples the error. So a mean that is
zero in the whole block erases its history, and the next one gives all its values the same small v.
Further means then count as spikes, and let the ratios grow by a factor of 2 each.

v is kept as the upper 16 bits of a float32. A message ends with a checksum of v, since nodes that
differed in it would read wrong gradients. ``normalized.c`` has the loops for blocks of 16
values; NumPy computes the shorter blocks of float64.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, cast
from zlib import crc32

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, pointer
from gossip_hvd.compression.codec import CODECS, BlockCodec, FusedCodec, Records, Side
from gossip_hvd.compression.five_levels import FiveLevels
from gossip_hvd.compression.scaled import Scaled
from gossip_hvd.errors import PlanError

OCTAVE = 1 << 7
"""What a factor of 2 adds to the 16 bits of v."""

RANGE, FIRST_RANGE, SPIKE = 14 * OCTAVE, 10 * OCTAVE, 4 * OCTAVE
"""The most by which two v of a block differ, at all and at first, and by which g² exceeds them."""

EVEN_RANGE = 3 * OCTAVE
"""In place of ``FIRST_RANGE``, if half of the values of a block's first mean are not zero."""

EMPTY = 2 * OCTAVE
"""The v of a block whose last mean was zero; it is below all others."""

WEIGHT = 1 / 16
"""Of a new square in v."""

SMALLEST, LARGEST = 2.0**-50, 2.0**50
"""|g| counts as within this range, so that no square is subnormal or infinite."""

STRIPE = 1 << 13
"""Neighbouring values that take their turn together, if an update leaves some out."""

CHECKSUM, CHECKED = 4, 256
"""Bytes of the checksum, and about how many evenly spaced v it covers."""


@dataclass(frozen=True)
class Normalized(FusedCodec):
    """Quantizes values in units of their running RMS; without ``Side.squares``, as they are.

    Attributes:
        inner: Q.
    """

    gossips: ClassVar[bool] = False
    gain: ClassVar[float] = 2 ** (RANGE / OCTAVE / 2)  # 1 / the least u

    inner: BlockCodec

    def __post_init__(self) -> None:
        object.__setattr__(self, "bits", self.inner.bits)

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Normalized:
        """With blocks that fit their dtype."""
        return Normalized(cast(BlockCodec, self.inner.fitted(chunks, layout)))

    @property
    def peaks(self) -> tuple[float, float]:
        """Those of the inner codec."""
        return self.inner.peaks

    def nbytes(self, size: int) -> int:
        """Those of the inner codec, and the checksum."""
        return self.inner.nbytes(size) + CHECKSUM

    def records(self, size: int) -> Records | None:
        """Those of the inner codec."""
        return self.inner.records(size)

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
            if self.has_loops:
                self.encode_mean(_whole(x), (), out, side)
            else:
                self.inner.encode(x / self._units(side), unsigned(out), side)
                sign(out, side)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        if not self.has_loops:
            require_signature(message, side)
            return self.inner.decode(unsigned(message), Side()) * self._units(side)
        x = np.empty(self._size(message), np.float32) if side.out is None else side.out
        self.decode_into(message, _whole(x), side)
        return x

    @property
    def has_loops(self) -> bool:
        """See ``FusedCodec``."""
        return self.inner.loops is not None

    def encode_mean(self, x: Scattered, received: Sequence[Bytes], out: Bytes, side: Side) -> None:
        """See ``FusedCodec``."""
        sign(out, side)
        if any(message[-CHECKSUM:].data != out[-CHECKSUM:].data for message in received):
            raise _different_squares()
        addresses = map(ctypes.addressof, map(pointer, received))
        terms = ctypes.c_long(len(received)), struct.pack(f"{len(received)}P", *addresses)
        first = ctypes.c_uint32(self.inner.first_number(side))
        library().gossip_normalized_mean(*self._arguments(out, side), *x, first, *terms)

    def decode_into(self, message: Bytes, x: Scattered, side: Side) -> None:
        """See ``FusedCodec``."""
        require_signature(message, side)
        library().gossip_normalized_into(*self._arguments(message, side), *x)

    def learn(self, message: Bytes, side: Side, period: int) -> None:
        """Update ``side.squares`` by the mean in a message.

        Only one of ``period`` stripes is updated; ``side.key`` says which, for all chunks alike.
        """
        assert side.squares is not None
        first = side.address // self.inner.itemsize + side.key % period * STRIPE
        if self.has_loops:
            turns = ctypes.c_long(first), ctypes.c_long(period)
            library().gossip_normalized_learn(*self._arguments(message, side), *turns)
            return
        squares = side.squares.reshape(-1, self.inner.block)
        sizes = np.abs(self.decode(message, side)).reshape(squares.shape)
        largest, starts = sizes.max(axis=1), first + self.inner.block * np.arange(len(sizes))
        with np.errstate(invalid="ignore"):
            is_due = (starts // STRIPE % period == 0) & (largest < np.inf)
        squares[is_due] = _updated(squares[is_due].astype(np.int32), sizes[is_due])
        squares[is_due & (largest < SMALLEST)] = EMPTY

    def _size(self, message: Bytes) -> int:
        return self.inner.size_of(unsigned(message))

    def _units(self, side: Side) -> Array | np.float32:
        """Return u. Halving the bits of a float is nearly its square root."""
        if side.squares is None:
            return np.float32(1)
        squares = side.squares.reshape(-1, self.inner.block).astype(np.int32)
        below = np.minimum(squares.max(axis=1, keepdims=True) - squares, RANGE)
        units: Array = (127 * OCTAVE - (below >> 1) << 16).view(np.float32)
        return units.ravel()

    @cached_property
    def _inner_loops(self) -> tuple[object, ...]:
        loops = cast(ctypes.CDLL, self.inner.loops)
        encode, decode = self.inner.range_loops
        return loops[encode], loops[decode], self.bits

    def _arguments(self, message: Bytes, side: Side) -> tuple[object, ...]:
        size = self._size(message)
        squares = np.zeros(size, np.uint16) if side.squares is None else side.squares
        assert squares.size == size
        return *self._inner_loops, pointer(squares), pointer(message), ctypes.c_long(size)


CODECS.update({f"normalized{bits}": Normalized(Scaled(bits)) for bits in range(2, 9)})
CODECS.update(five_levels=Normalized(FiveLevels()))


def stored_squares(squares: Array) -> Array:
    """Return mean squares in the 16 bits of ``Side.squares``."""
    bits: Array = squares.astype(np.float32).view(np.int32) + 0x8000 >> 16
    return bits.astype(np.uint16)


def unsigned(message: Bytes) -> Bytes:
    """Return the inner codec's part of a message."""
    return message[:-CHECKSUM]


def sign(message: Bytes, side: Side) -> None:
    """Write the checksum of a message."""
    message[-CHECKSUM:].data[:] = _checksum(side)


def require_signature(message: Bytes, side: Side) -> None:
    """Raise ``PlanError`` unless the sender of a message has had this rank's running RMS."""
    if message[-CHECKSUM:].data != _checksum(side):
        raise _different_squares()


def _checksum(side: Side) -> bytes:
    if side.squares is None:
        return bytes(CHECKSUM)
    sample = side.squares[:: side.squares.size // CHECKED | 1]
    return crc32(sample.tobytes()).to_bytes(CHECKSUM, "little")


def _different_squares() -> PlanError:
    return PlanError(
        "the nodes differ in the running RMS by which the quantized all-reduce divides gradients, "
        "so they cannot read each other's messages. They have probably loaded different optimizer "
        "states: let every rank load its own, as save_checkpoint and restore do."
    )


def _updated(old: Array, sizes: Array) -> Array:
    """Return the next v of some blocks, from |g|."""
    top = old.max(axis=1, keepdims=True)
    bits = (sizes.clip(np.float32(SMALLEST), np.float32(LARGEST)) ** 2).view(np.int32)
    excess = (bits.max(axis=1, keepdims=True) - (top + SPIKE << 16)).clip(0) * (top > EMPTY)
    squares = (bits - excess).clip(np.float32(SMALLEST**2).view(np.int32)).view(np.float32)
    means = (old << 16).view(np.float32) * np.float32(1 - WEIGHT) + squares * np.float32(WEIGHT)
    new = stored_squares(means).astype(np.int32)
    is_even = (top < EMPTY) & (2 * np.count_nonzero(sizes, 1, keepdims=True) >= sizes.shape[1])
    ranges = np.where(top > EMPTY, RANGE, np.where(is_even, EVEN_RANGE, FIRST_RANGE))
    floors: Array = new.max(axis=1, keepdims=True) - ranges
    return np.where(top == EMPTY, floors, new.clip(floors))


def _whole(x: Array) -> Scattered:
    return ctypes.c_long(1), struct.pack("3l", x.size, 0, 0), struct.pack("P", x.ctypes.data)
