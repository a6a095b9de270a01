"""Writes values in 2 to 8 bits that anybody can read: small integers, and a scale for each block.

A *block* of values has a step s, the least power of two with |x| ≤ L s, where L = 2ᵏ⁻¹ − 1. Each
value becomes s ⌊x/s + u⌋, with u random in [0, 1). So the error has no preferred sign, and zero
stays zero. A block with a value that is not finite in float32 is read as NaN, but for its zeros:
the padding behind a tensor would keep a NaN for ever.

No block holds parts of two tensors, and u follows from a key and the value's address. So the result
does not depend on how the model is cut into chunks. ``scaled.c`` has the same loops for a compiler.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from typing import ClassVar, cast

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, dtype_of, pointer
from gossip_hvd.compression.codec import CODECS, BlockCodec, Codec, FusedCodec, Records, Side

NOT_FINITE = 255
"""The scale of a block that is read as NaN; all others are the exponent of s as a float32."""

MULTIPLIERS = 0x85EBCA6B, 0xC2B2AE35
"""Those of ``scrambled``."""


@dataclass(frozen=True)
class Scaled(FusedCodec, BlockCodec):
    """Block-scaled quantization with stochastic rounding.

    Attributes:
        bits: k, of each value.
        itemsize: bytes of a value in memory.
    """

    gossips: ClassVar[bool] = False

    bits: int
    itemsize: int = 4

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """With blocks that fit their dtype."""
        return Scaled(self.bits, dtype_of(chunks[0].dtype).itemsize)

    @property
    def loops(self) -> ctypes.CDLL | None:
        """See ``BlockCodec``."""
        return _library() if self.block == 16 else None

    @property
    def most(self) -> int:
        """L, the largest magnitude of an integer."""
        return (1 << self.bits - 1) - 1

    def nbytes(self, size: int) -> int:
        """Bytes of a message of ``size`` values, which are whole blocks."""
        return size // self.block + size * self.bits // 8

    def size_of(self, message: Bytes) -> int:
        """See ``BlockCodec``."""
        return message.size // self.nbytes(self.block) * self.block

    def records(self, size: int) -> Records:
        """A record is a block, and its head is the scale."""
        return Records(size // self.block, self._empty_block[:1], self._empty_block[1:])

    @cached_property
    def _empty_block(self) -> bytes:
        return self._written(np.zeros((1, self.block), np.float32), 0).tobytes()

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        first = self.first_number(side)
        if (library := _library()) is not None:
            library.gossip_scale(*self._arguments(x, out), ctypes.c_uint32(first))
        else:
            out[...] = self._written(x.reshape(-1, self.block), first)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        blocks = message.size // self.nbytes(self.block)
        if (library := _library()) is None:
            return self._read(message[:blocks, None], message[blocks:])
        x = np.empty(blocks * self.block, np.float32) if side.out is None else side.out
        library.gossip_unscale(*self._arguments(x, message))
        return x

    @property
    def has_loops(self) -> bool:
        """See ``FusedCodec``."""
        return _library() is not None

    def encode_mean(self, x: Scattered, received: Sequence[Bytes], out: Bytes, side: Side) -> None:
        """See ``FusedCodec``."""
        addresses = map(ctypes.addressof, map(pointer, received))
        terms = ctypes.c_long(len(received)), struct.pack(f"{len(received)}P", *addresses)
        first = ctypes.c_uint32(self.first_number(side))
        cast(ctypes.CDLL, _library()).gossip_scale_mean(*x, *self._message(out), first, *terms)

    def decode_into(self, message: Bytes, x: Scattered, side: Side) -> None:
        """See ``FusedCodec``."""
        cast(ctypes.CDLL, _library()).gossip_unscale_into(*x, *self._message(message))

    def _message(self, message: Bytes) -> tuple[object, ...]:
        return pointer(message), ctypes.c_long(self.size_of(message)), self.bits

    def _arguments(self, x: Array, message: Bytes) -> tuple[object, ...]:
        assert message.size == self.nbytes(x.size)
        pointers = (ctypes.c_void_p(array.ctypes.data) for array in (x, message))
        return *pointers, ctypes.c_long(x.size), self.block, self.bits

    def _written(self, x: Array, first: int) -> Bytes:
        largest = np.abs(x).max(axis=1, keepdims=True)
        with np.errstate(invalid="ignore"):
            scales = ((largest / np.float32(self.most)).view(np.uint32) + 0x7FFFFF) >> 23
        scales = np.where(scales < NOT_FINITE, np.maximum(scales, 16), NOT_FINITE)
        # x/s with 16 bits behind the point
        fine = x * ((270 - scales) << 23).view(np.float32)
        fine = np.where(scales < NOT_FINITE, fine, (x != 0) * np.float32(2**16))
        whole = (fine.astype(np.int32).ravel() + _chances(first, x.size) >> 16) + self.most
        bits = np.unpackbits(whole.astype(np.uint8)[:, None], 1, self.bits, "little")
        return np.append(scales.astype(np.uint8), np.packbits(bits, bitorder="little"))

    def _read(self, scales: Bytes, packed: Bytes) -> Array:
        bits = np.unpackbits(packed, bitorder="little").reshape(-1, self.bits)
        whole = np.packbits(bits, 1, "little").reshape(-1, self.block) - np.float32(self.most)
        with np.errstate(over="ignore", invalid="ignore"):
            values = whole * (scales.astype(np.uint32) << 23).view(np.float32)
        spoilt = np.where(whole, np.float32("nan"), whole)
        return np.where(scales < NOT_FINITE, values, spoilt).ravel()


CODECS.update({f"scaled{bits}": Scaled(bits) for bits in range(2, 9)})


def scrambled(word: Array) -> Array:
    """32 random bits for each of these numbers: MurmurHash3's finaliser."""
    word = (word ^ word >> 16) * np.uint32(MULTIPLIERS[0])
    word = (word ^ word >> 13) * np.uint32(MULTIPLIERS[1])
    word ^= word >> 16
    return word


def _chances(first: int, size: int) -> Array:
    """2¹⁶ u for ``size`` values."""
    return (scrambled(np.arange(size, dtype=np.uint32) + np.uint32(first)) >> 16).view(np.int32)


@cache
def _library() -> ctypes.CDLL | None:
    return library()
