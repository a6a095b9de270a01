"""Writes each value as the nearest of −2 … 2 times its block's scale: 2.83 bits with that scale.

    t = 2.4 x / max |x| ;   q = round(t) ;   s = (Σ t² / Σ q t) · max |x| / 2.4

No value of a block is clipped, and zero stays zero. With this s the result q s has the same length
along x as x, so gradients are not shortened. Five levels suit only values of about one size, so an
all-reduce uses them inside ``normalized.py``.

A scale is one byte, with three steps in an octave. A block below 2⁻⁵⁰ becomes zero. One with a
value of 2³² or more is read as NaN, but for its zeros, as if it were not finite.

Three blocks make a *record*: their integers as numbers of three digits in base 5, each in 7 bits,
and then their scales. The last record has no scales for blocks that it lacks. ``five_levels.c`` has
the loops.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of, pointer
from gossip_hvd.compression.codec import BlockCodec, Records, Side

PEAK = 2.4
"""The t of a block's largest value. For 16 normal values this has about the least error."""

SMALLEST, LARGEST = 2.0**-50, 2.0**32
"""The range of a block's largest value."""

NOT_FINITE = 255
FIRST_SCALE, SCALE_STEP = 75 << 23, (1 << 23) // 3
"""The bits of the float32 for the scale 0, and what each further scale adds to them."""


@dataclass(frozen=True)
class FiveLevels(BlockCodec):
    """Block-scaled quantization to five levels, by rounding to the nearest.

    Attributes:
        itemsize: bytes of a value in memory.
    """

    gossips: ClassVar[bool] = False

    itemsize: int = 4
    bits, most = 3, 2

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> FiveLevels:
        """With blocks that fit their dtype."""
        return FiveLevels(dtype_of(chunks[0].dtype).itemsize)

    @property
    def peaks(self) -> tuple[float, float]:
        """See ``Codec``."""
        return SMALLEST, LARGEST

    @property
    def width(self) -> int:
        """Bytes of a record's integers."""
        return 7 * self.block // 8

    @property
    def range_loops(self) -> tuple[str, str]:
        """See ``BlockCodec``."""
        return "gossip_encode_levels", "gossip_decode_levels"

    def nbytes(self, size: int) -> int:
        """Bytes of a message of ``size`` values, which are whole blocks."""
        blocks = size // self.block
        return blocks + self.width * -(-blocks // 3)

    def size_of(self, message: Bytes) -> int:
        """See ``BlockCodec``."""
        return self.block * (message.size - self.width * -(-message.size // (self.width + 3)))

    def records(self, size: int) -> Records:
        """See ``Codec``."""
        return Records(size // (3 * self.block), b"", self._empty_record)

    @cached_property
    def _empty_record(self) -> bytes:
        message = np.empty(self.nbytes(3 * self.block), np.uint8)
        self.encode(np.zeros(3 * self.block, np.float32), message, Side())
        return message.tobytes()

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        assert out.size == self.nbytes(x.size)
        size, start = ctypes.c_long(x.size), ctypes.c_long(0)
        source = ctypes.c_void_p(x.ctypes.data)
        library().gossip_encode_levels(source, size, pointer(out), size, start, 0, 0)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        x = np.empty(self.size_of(message), np.float32) if side.out is None else side.out
        size, start = ctypes.c_long(x.size), ctypes.c_long(0)
        library().gossip_decode_levels(pointer(x), size, pointer(message), size, start, 0)
        return x
