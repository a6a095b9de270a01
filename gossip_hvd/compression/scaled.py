"""Writes values in 2 to 8 bits that anybody can read: small integers, and a scale for each block.

A *block* of values has a step s, the least power of two with |x| ≤ L s, where L = 2ᵏ⁻¹ − 1. Each
value becomes s ⌊x/s + u⌋, with u random in [0, 1). So the error has no preferred sign, and zero
stays zero. A block with a value that is not finite in float32 is read as NaN, but for its zeros:
the padding behind a tensor would keep a NaN for ever.

No block holds parts of two tensors, and u follows from a key and the value's address. So the result
does not depend on how the model is cut into chunks. The loops are in ``scaled.c``.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered, dtype_of, pointer
from gossip_hvd.compression.codec import CODECS, BlockCodec, Codec, FusedCodec, Records, Side

NOT_FINITE = 255
"""The scale of a block that is read as NaN; all others are the exponent of s as a float32."""

MULTIPLIERS = 0x85EBCA6B, 0xC2B2AE35
"""Those of MurmurHash3's finaliser, which turns a value's number into u."""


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
        message = np.empty(self.nbytes(self.block), np.uint8)
        self.encode(np.zeros(self.block, np.float32), message, Side())
        return message.tobytes()

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        library().gossip_scale(*self._arguments(x, out), ctypes.c_uint32(self.first_number(side)))

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        x = np.empty(self.size_of(message), np.float32) if side.out is None else side.out
        library().gossip_unscale(*self._arguments(x, message))
        return x

    def encode_mean(self, x: Scattered, received: Sequence[Bytes], out: Bytes, side: Side) -> None:
        """See ``FusedCodec``."""
        addresses = map(ctypes.addressof, map(pointer, received))
        terms = ctypes.c_long(len(received)), struct.pack(f"{len(received)}P", *addresses)
        first = ctypes.c_uint32(self.first_number(side))
        library().gossip_scale_mean(*x, *self._message(out), first, *terms)

    def decode_into(self, message: Bytes, x: Scattered, side: Side) -> None:
        """See ``FusedCodec``."""
        library().gossip_unscale_into(*x, *self._message(message))

    def _message(self, message: Bytes) -> tuple[object, ...]:
        return pointer(message), ctypes.c_long(self.size_of(message)), self.bits

    def _arguments(self, x: Array, message: Bytes) -> tuple[object, ...]:
        assert message.size == self.nbytes(x.size)
        pointers = (ctypes.c_void_p(array.ctypes.data) for array in (x, message))
        return *pointers, ctypes.c_long(x.size), self.block, self.bits


CODECS.update({f"scaled{bits}": Scaled(bits) for bits in range(2, 9)})
