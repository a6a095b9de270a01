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

v is kept as the upper 16 bits of a float32. ``normalized.c`` has the loops. Values in float64 are
sent as they are.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar, cast

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, pointer
from gossip_hvd.compression.codec import CODECS, BlockCodec, Codec, FusedCodec, Plain, Records, Side
from gossip_hvd.compression.five_levels import FiveLevels
from gossip_hvd.compression.scaled import Scaled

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

DEEPEST = 4
"""The most octaves that count as a value's depth."""

STRIPE = 1 << 13
"""Neighbouring values that take their turn together, if an update leaves some out."""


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

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """With the inner codec for their dtype."""
        if chunks[0].dtype == "float64":  # A block of 16 could hold values of two tensors.
            return Plain("float64")
        return Normalized(cast(BlockCodec, self.inner.fitted(chunks, layout)))

    @property
    def most(self) -> int:
        """That of the inner codec."""
        return self.inner.most

    @property
    def peaks(self) -> tuple[float, float]:
        """Those of the inner codec."""
        return self.inner.peaks

    def nbytes(self, size: int) -> int:
        """Those of the inner codec."""
        return self.inner.nbytes(size)

    def records(self, size: int) -> Records | None:
        """Those of the inner codec."""
        return self.inner.records(size)

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        x = np.ascontiguousarray(values, np.float32)
        self.encode_mean(_whole(x), (), out, side)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        x = np.empty(self.inner.size_of(message), np.float32) if side.out is None else side.out
        self.decode_into(message, _whole(x), side)
        return x

    def encode_mean(self, x: Scattered, received: Sequence[Bytes], out: Bytes, side: Side) -> None:
        """See ``FusedCodec``."""
        addresses = map(ctypes.addressof, map(pointer, received))
        terms = ctypes.c_long(len(received)), struct.pack(f"{len(received)}P", *addresses)
        first = ctypes.c_uint32(self.inner.first_number(side))
        library().gossip_normalized_mean(*self._arguments(out, side), *x, first, *terms)

    def decode_into(self, message: Bytes, x: Scattered, side: Side) -> None:
        """See ``FusedCodec``."""
        library().gossip_normalized_into(*self._arguments(message, side), *x)

    def learn(self, message: Bytes, side: Side, period: int) -> None:
        """Update ``side.squares`` by the mean in a message.

        Only one of ``period`` stripes is updated; ``side.key`` says which, for all chunks alike.
        """
        assert side.squares is not None
        first = side.address // self.inner.itemsize + side.key % period * STRIPE
        turns = ctypes.c_long(first), ctypes.c_long(period)
        library().gossip_normalized_learn(*self._arguments(message, side), *turns)

    @cached_property
    def _inner_loops(self) -> tuple[object, ...]:
        encode, decode = self.inner.range_loops
        return library()[encode], library()[decode], self.bits

    def _arguments(self, message: Bytes, side: Side) -> tuple[object, ...]:
        size = self.inner.size_of(message)
        squares = np.zeros(size, np.uint16) if side.squares is None else side.squares
        assert squares.size == size
        return *self._inner_loops, pointer(squares), pointer(message), ctypes.c_long(size)


CODECS.update({f"normalized{bits}": Normalized(Scaled(bits)) for bits in range(2, 9)})
CODECS.update(five_levels=Normalized(FiveLevels()))


def depths(x: Array, squares: Array | None, codec: Codec) -> Array:
    """Return how many float32 values are not zero, and the sum of their depths.

    A value's *depth* is the octaves by which x / u lies below a quarter of its block's step. The
    values begin a block, and so do ``squares``; without these, u = 1.
    """
    found, running = np.zeros(2), None if squares is None else pointer(squares)
    ratio = ctypes.c_float(4 * codec.most)
    library().gossip_depths(ctypes.c_long(x.size), pointer(x), running, ratio, pointer(found))
    return found


def _whole(x: Array) -> Scattered:
    return ctypes.c_long(1), struct.pack("3l", x.size, 0, 0), struct.pack("P", x.ctypes.data)
