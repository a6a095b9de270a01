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
planes of 128 bits. The loops are in ``rotated.c``.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import CODECS, Codec, Side

BLOCK = 128

STEPS = np.array([1.596, 0.9957, 0.586, 0.3352, 0.1881, 0.1041, 0.0569, 0.0308], np.float32)
"""The best distance of even levels for a standard normal value, in 1 to 8 bits (Max 1960)."""

_T = (np.arange(BLOCK // 2) + 0.5) / BLOCK
MIRRORS = (np.array([1 - _T * _T, 2 * _T]) / (1 + _T * _T)).astype(np.float32)
"""The cosines and sines of G; fractions, since all processors round these alike."""

_STEPS, _MIRRORS = (ctypes.c_void_p(table.ctypes.data) for table in (STEPS, MIRRORS))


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
        self._starts, stops = self._pieces.T
        blocks = -((self._starts - stops) // BLOCK)
        self._nbytes = 4 * len(spans) + self._block_bytes * int(blocks.sum())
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
        library().gossip_rotate(*self._arguments(x, out), _STEPS)

    def decode(self, message: Bytes, side: Side) -> Array:
        """The values of a message, in float32."""
        x = np.zeros(self._size, np.float32)
        library().gossip_unrotate(*self._arguments(x, message))
        return x

    def _arguments(self, x: Array, message: Bytes) -> tuple[object, ...]:
        assert message.size == self.nbytes(x.size)
        pointers = (ctypes.c_void_p(array.ctypes.data) for array in (x, message))
        return *pointers, *self._cut, self.bits, _MIRRORS


def _pieces(layout: Layout | None, chunk: Chunk) -> Iterator[tuple[int, int]]:
    """The bytes of each tensor that lie in a chunk."""
    if layout is None:
        yield chunk.start, chunk.stop
        return
    for _, start, stop in layout.pieces(chunk.start, chunk.stop):
        yield start, stop


CODECS.update({f"rotated{bits}": RotatedBlocks(bits) for bits in range(2, 9)})
