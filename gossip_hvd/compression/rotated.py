"""Writes values in 2 to 8 bits after a random rotation, which makes them look normally distributed.

For a *block* x of 128 values, with Hadamard's matrix H and diagonal matrices D of random signs:

    y = R x = H G D₂ H D₁ x ;   q = the nearest of 2ᵏ even levels ;   x̂ = S Rᵀ q,  S = ‖x‖² / ⟨y, q⟩

S makes the error orthogonal to x, and R gives it no preferred direction. So next to no bias is
left. G mirrors each of 64 pairs of values at another angle. Without it a few large values in x put
much of y just between two levels, where the smallest values decide, and these grow a thousandfold.

Zero stays zero: a block that has one spends one of its k bits on saying where. A block with a value
that is not finite in float32 is read as NaN, but for its zeros; one below 2⁻¹⁰⁰ is read as zero.

No block holds parts of two *pieces*, and no piece parts of two tensors or chunks. A message has a
key of 4 bytes for each piece, then the blocks: S as a bfloat16 whose sign says "has zeros", and k
planes of 128 bits. ``rotated.c`` has the same loops for a compiler.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from functools import cache
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import CODECS, Codec, Side
from gossip_hvd.compression.scaled import scrambled

ROWS, LANES = 16, 8
BLOCK = ROWS * LANES

STEPS = np.array([1.596, 0.9957, 0.586, 0.3352, 0.1881, 0.1041, 0.0569, 0.0308], np.float32)
"""The best distance of even levels for a standard normal value, in 1 to 8 bits (Max 1960)."""

_T = (np.arange(BLOCK // 2) + 0.5) / BLOCK
MIRRORS = (np.array([1 - _T * _T, 2 * _T]) / (1 + _T * _T)).astype(np.float32)
"""The cosines and sines of G; fractions, since all processors round these alike."""

SMALLEST, NOT_FINITE = 27, 255
"""Exponents of float32."""

NAN_SCALE, HAS_ZEROS = 0x7FC0, 0x8000

_STEPS, _MIRRORS = (ctypes.c_void_p(table.ctypes.data) for table in (STEPS, MIRRORS))
_ROW = np.arange(ROWS, dtype=np.uint32)[:, None]


class RotatedBlocks(Codec):
    """Rotated quantization, for one message.

    Args:
        bits: k, of each value.
        layout: of the model; None if each chunk is one piece.
        chunks: neighbours of one dtype, whose values the message holds.
    """

    gossips: ClassVar[bool] = False

    def __init__(
        self, bits: int, layout: Layout | None = None, chunks: Sequence[Chunk] = ()
    ) -> None:
        self.bits, self._block_bytes = bits, 2 + bits * BLOCK // 8
        start, stop = (chunks[0].start, chunks[-1].stop) if chunks else (0, 0)
        self._itemsize = dtype_of(chunks[0].dtype).itemsize if chunks else 4
        spans = [span for chunk in chunks for span in _pieces(layout, chunk)]
        self._pieces = (np.array(spans, np.int64).reshape(-1, 2) - start) // self._itemsize
        self._size = (stop - start) // self._itemsize
        self._starts, self._stops = self._pieces.T
        self._blocks = -((self._starts - self._stops) // BLOCK)
        self._nbytes = 4 * len(spans) + self._block_bytes * int(self._blocks.sum())
        self._cut = ctypes.c_void_p(self._pieces.ctypes.data), ctypes.c_long(len(spans))

    def fitted(self, chunks: Sequence[Chunk], layout: Layout | None = None) -> Codec:
        """With blocks that end where their tensors do."""
        return RotatedBlocks(self.bits, layout, chunks)

    @property
    def bytes_per_value(self) -> float:
        """Without the keys of the pieces."""
        return self._block_bytes / BLOCK

    def nbytes(self, size: int) -> int:
        """Bytes of the message; ``size`` is the number of values in its chunks."""
        assert size == self._size
        return self._nbytes

    def encode(self, values: Array, out: Bytes, side: Side) -> None:
        """See ``Codec``."""
        with np.errstate(over="ignore"):
            x = np.ascontiguousarray(values, np.float32)
        keys = (self._starts + (side.key + side.address // self._itemsize) % 2**32).astype("<u4")
        out[: keys.nbytes] = keys.view(np.uint8)
        if (library := _library()) is not None:
            library.gossip_rotate(*self._arguments(x, out), _STEPS)
        else:
            places, inside, signs = self._table(out)
            blocks = np.where(inside, x[places], np.float32(0))
            out[keys.nbytes :] = _written(blocks, inside, signs, self.bits).ravel()

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        x = np.zeros(self._size, np.float32)
        if (library := _library()) is not None:
            library.gossip_unrotate(*self._arguments(x, message))
        else:
            places, inside, signs = self._table(message)
            blocks = message[4 * len(self._pieces) :].reshape(len(places), -1)
            x[places[inside]] = _read(blocks, signs, self.bits)[inside]
        return x

    def _arguments(self, x: Array, message: Bytes) -> tuple[object, ...]:
        assert message.size == self.nbytes(x.size)
        pointers = (ctypes.c_void_p(array.ctypes.data) for array in (x, message))
        return *pointers, *self._cut, self.bits, _MIRRORS

    def _table(self, message: Bytes) -> tuple[Array, Array, Array]:
        """For each block: the places of its values, which of them exist, and D₁ and D₂."""
        piece = np.repeat(np.arange(len(self._pieces)), self._blocks)
        before = BLOCK * (np.arange(len(piece)) - (self._blocks.cumsum() - self._blocks)[piece])
        places = (self._starts[piece] + before)[:, None] + np.arange(BLOCK)
        inside = places < self._stops[piece, None]
        keys = message[: 4 * len(self._pieces)].view("<u4")[piece] + before.astype(np.uint32)
        words = scrambled(keys[:, None] + np.arange(LANES, dtype=np.uint32))
        flips = np.array([_unpacked(words), _unpacked(words >> ROWS)], np.float32)
        return places * inside, inside, 1 - 2 * flips


def _pieces(layout: Layout | None, chunk: Chunk) -> Iterator[tuple[int, int]]:
    """The bytes of each tensor that lie in a chunk."""
    if layout is None:
        yield chunk.start, chunk.stop
        return
    for _, start, stop in layout.pieces(chunk.start, chunk.stop):
        yield start, stop


CODECS.update({f"rotated{bits}": RotatedBlocks(bits) for bits in range(2, 9)})


def _written(x: Array, inside: Array, signs: Array, bits: int) -> Bytes:
    zeros = (x.view(np.uint32) << 1 == 0) & inside
    has_zeros = zeros.any(axis=1, keepdims=True)
    left = bits - has_zeros
    exponent = (x.view(np.uint32) << 1).max(axis=1, keepdims=True) >> 24
    usual = (exponent >= SMALLEST) & (exponent < NOT_FINITE)
    unusual = np.where(exponent == NOT_FINITE, NAN_SCALE, 0)
    # The largest value is brought near to 1, so that no square overflows.
    exponent = np.where(usual, np.minimum(exponent, 253), 127).astype(np.uint32)
    x = np.where(usual, x, np.float32(1)) * (254 - exponent << 23).view(np.float32)
    y, energy = _hadamard(_mirrored(signs[1] * _hadamard(signs[0] * x))), _total(x * x)
    factor, top = 1 / (STEPS[left - 1] * np.sqrt(BLOCK * energy)), (1 << left) - 1
    levels = (y * factor + (1 << left - 1).astype(np.float32)).astype(np.int32).clip(0, top)
    ratio = energy / _total(y * (2 * levels - top).astype(np.float32))
    scale = ratio.view(np.uint32) + (exponent - 127 << 23) + 0x8000 >> 16
    head = np.where(usual, scale, unusual) | has_zeros * HAS_ZEROS
    levels = levels * usual | zeros << left
    planes = (_packed(levels >> bit & 1) for bit in range(bits))
    return np.hstack((head, *planes)).astype("<u2").view(np.uint8)


def _read(blocks: Bytes, signs: Array, bits: int) -> Array:
    words = blocks.view("<u2").astype(np.uint32)
    head, planes = words[:, :1], np.split(words[:, 1:], bits, axis=1)
    levels = sum(_unpacked(plane).astype(np.int32) << bit for bit, plane in enumerate(planes))
    top = (1 << bits - (head >= HAS_ZEROS)) - 1
    q = (2 * (levels & top) - top).astype(np.float32)
    scale = (head % HAS_ZEROS << 16).view(np.float32)
    with np.errstate(over="ignore", invalid="ignore"):
        x = signs[0] * _hadamard(signs[1] * _mirrored(_hadamard(q))) * scale
    return np.where(levels > top, np.float32(0), x)


def _hadamard(x: Array) -> Array:
    """H times each block: sums and differences of values that are 1, 2, 4, … 64 apart."""
    for power in range(BLOCK.bit_length() - 1):
        a, b = x.reshape(-1, 2, 1 << power).swapaxes(0, 1)
        x = np.stack((a + b, a - b), axis=1)
    return x.reshape(-1, BLOCK)


def _mirrored(x: Array) -> Array:
    """G times each block; G is its own inverse."""
    (a, b), (c, s) = np.hsplit(x, 2), MIRRORS
    return np.hstack((c * a + s * b, s * a - c * b))


def _total(x: Array) -> Array:
    """The sum of each block, in the order of the compiled loop."""
    total: Array = x.reshape(-1, ROWS, LANES).cumsum(axis=1)[:, -1].cumsum(axis=1)[:, -1:]
    return total


def _packed(bits: Array) -> Array:
    """One bit of each value as a plane: a word for each lane, with a bit for each row."""
    plane: Array = (bits.reshape(-1, ROWS, LANES) << _ROW).sum(axis=1)
    return plane


def _unpacked(plane: Array) -> Array:
    return (plane[:, None] >> _ROW & 1).reshape(-1, BLOCK)


@cache
def _library() -> ctypes.CDLL | None:
    return library()
