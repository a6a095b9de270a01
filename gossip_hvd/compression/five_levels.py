"""Writes each value as the nearest of −2 … 2 times its block's scale: 2.83 bits with that scale.

    t = 2.4 x / max |x| ;   q = round(t) ;   s = (Σ t² / Σ q t) · max |x| / 2.4

No value of a block is clipped, and zero stays zero. With this s the result q s has the same length
along x as x, so gradients are not shortened. Five levels suit only values of about one size, so an
all-reduce uses them inside ``normalized.py``.

A scale is one byte, with three steps in an octave. A block below 2⁻⁵⁰ becomes zero. One with a
value of 2³² or more is read as NaN, but for its zeros, as if it were not finite.

Three blocks make a *record*: their integers as numbers of three digits in base 5, each in 7 bits,
and then their scales. The last record has no scales for blocks that it lacks. ``five_levels.c`` has
the loops for blocks of 16 values; NumPy computes the shorter blocks of float64.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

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

STEPS = (FIRST_SCALE + SCALE_STEP * np.arange(256, dtype=np.uint32)).view(np.float32)
"""s for each scale."""
STEPS[NOT_FINITE] = np.nan


@dataclass(frozen=True)
class FiveLevels(BlockCodec):
    """Block-scaled quantization to five levels, by rounding to the nearest.

    Attributes:
        itemsize: bytes of a value in memory.
    """

    gossips: ClassVar[bool] = False

    itemsize: int = 4
    bits = 3

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> FiveLevels:
        """With blocks that fit their dtype."""
        return FiveLevels(dtype_of(chunks[0].dtype).itemsize)

    @property
    def peaks(self) -> tuple[float, float]:
        """See ``Codec``."""
        return SMALLEST, LARGEST

    @property
    def loops(self) -> ctypes.CDLL | None:
        """See ``BlockCodec``."""
        return library() if self.block == 16 else None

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
        return self._written(np.zeros(3 * self.block)).tobytes()

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        assert out.size == self.nbytes(x.size)
        if (loops := self.loops) is None:
            out[...] = self._written(x)
            return
        size, start = ctypes.c_long(x.size), ctypes.c_long(0)
        source = ctypes.c_void_p(x.ctypes.data)
        loops.gossip_encode_levels(source, size, pointer(out), size, start, 0, 0)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        if (loops := self.loops) is None:
            return self._read(message)
        x = np.empty(self.size_of(message), np.float32) if side.out is None else side.out
        size, start = ctypes.c_long(x.size), ctypes.c_long(0)
        loops.gossip_decode_levels(pointer(x), size, pointer(message), size, start, 0)
        return x

    def _written(self, values: Array) -> Bytes:
        x = np.zeros((-(-values.size // (3 * self.block)) * 3, self.block), np.float32)
        x.ravel()[: values.size] = values
        with np.errstate(all="ignore"):
            largest = np.abs(x).max(axis=1)
            factors = np.float32(PEAK) / largest
            t = x * factors[:, None]
            q = np.rint(t)
            steps = row_sums(t * t) / row_sums(q * t) / factors
            is_empty, is_finite = largest < SMALLEST, largest < LARGEST
        scales = (
            steps.view(np.int32).astype(np.int64) - FIRST_SCALE + SCALE_STEP // 2
        ) // SCALE_STEP
        scales = np.where(is_empty, 0, np.where(is_finite, scales, NOT_FINITE))
        q = np.where(is_empty[:, None], 0, np.where(is_finite[:, None], q, x != 0))
        digits = (q + 2).astype(np.uint8).reshape(-1, 3, self.block)
        numbers = digits[:, 0] + 5 * digits[:, 1] + 25 * digits[:, 2]
        bits = np.unpackbits(numbers.reshape(-1, 1), 1, 7, "little")
        integers = np.packbits(bits, bitorder="little").reshape(-1, self.width)
        records = np.hstack([integers, scales.astype(np.uint8).reshape(-1, 3)])
        return records.ravel()[: self.nbytes(values.size)]

    def _read(self, message: Bytes) -> Array:
        records = np.pad(message, (0, -message.size % (self.width + 3))).reshape(-1, self.width + 3)
        bits = np.unpackbits(records[:, : self.width], bitorder="little").reshape(-1, 7)
        numbers = np.packbits(bits, 1, "little").reshape(-1, self.block)
        q = np.stack([numbers % 5, numbers // 5 % 5, numbers // 25], 1).astype(np.float32) - 2
        values = np.where(q, q * STEPS[records[:, self.width :, None]], q)
        return values.ravel()[: self.size_of(message)]


def row_sums(matrix: Any) -> Any:
    """Sum the rows of an array or a tensor in the order of the C loops: halves, then neighbours."""
    half = matrix.shape[1] // 2
    sums = matrix[:, :half] + matrix[:, half:]
    while sums.shape[1] > 1:
        sums = sums[:, ::2] + sums[:, 1::2]
    return sums[:, 0]
