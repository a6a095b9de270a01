"""Launches the kernels of ``kernels.py`` for a batch of parts of one dtype.

A launcher makes its tables once. A call is then one launch on the current stream, and nothing else.
A kernel is compiled at its first launch for each dtype and codec; a batch in which every part
travels exactly counts as another codec. All arguments that are not numbers are device tensors:

    addresses   int64: the pointer to each field's flat gradient
    squares     int16: the bits of ``Side.squares`` for the model; None unless normalized
    messages    uint8, like ``terms``; they begin at multiples of 16 bytes, and do not overlap
    sums        float32 [fields, len(Sum)], to which a launch adds; all but the peak if ``measures``
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import triton.language as tl

from gossip_hvd.allreduce import kernel_codecs, kernels
from gossip_hvd.allreduce.parts import Part, Piece
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.five_levels import FiveLevels
from gossip_hvd.compression.floats import Halves
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.compression.scaled import Scaled

Upload = Callable[[Array], Any]
"""Returns a copy of an array on the device."""

ROWS, WARPS = 32, 4
"""A tile has so many rows of three or four blocks, and so many warps. No message depends on it."""

EXACT: int = kernel_codecs.EXACT.value
FIVE_LEVELS: int = kernel_codecs.FIVE_LEVELS.value
HALVES = {"float16": kernel_codecs.FLOAT16.value, "bfloat16": kernel_codecs.BFLOAT16.value}


def supports(parts: Sequence[Part]) -> bool:
    """Return whether the kernels have the dtype and the codec of a batch."""
    dtypes = {part.chunk.dtype for part in parts}
    codecs = {(_codec_of(part), isinstance(part.codec, Normalized)) for part in parts}
    if len(dtypes) != 1 or not dtypes <= {"float32", "bfloat16", "float16"}:
        return False
    return len(codecs - {(EXACT, False)}) <= 1 and all(codec is not None for codec, _ in codecs)


def _codec_of(part: Part) -> int | None:
    """Return the kernels' ``CODEC`` for a part; None if there is none."""
    codec = part.codec
    if not part.is_quantized:
        if codec.dtype == dtype_of(part.chunk.dtype):
            return EXACT
        return HALVES[f"{codec.dtype}"] if isinstance(codec, Halves) else None
    inner = codec.inner if isinstance(codec, Normalized) else codec
    if isinstance(inner, FiveLevels):
        return FIVE_LEVELS
    return inner.bits if isinstance(inner, Scaled) else None


def _sections(part: Part, is_sent: bool) -> Iterator[tuple[bool, int, int, Sequence[Piece]]]:
    """Yield of each section whether it is coded, its first byte, its size, and its pieces."""
    yield is_sent and _codec_of(part) != EXACT, 0, part.size, part.pieces
    exact = [piece for piece in part.pieces if piece.exact_at >= 0]
    if exact and is_sent:
        first, width = exact[0].exact_at, dtype_of(part.chunk.dtype).itemsize
        pieces = [piece._replace(at=(piece.exact_at - first) // width) for piece in exact]
        yield False, first, (part.nbytes - first) // width, pieces


def _tiles(section: int, size: int, pieces: Sequence[Piece], before: int, step: int) -> Array:
    """Return a section's rows in the table of tiles; ``before`` pieces precede its own."""
    starts = np.arange(0, size, step)
    first = np.searchsorted([piece.at + piece.size for piece in pieces], starts, "right")
    stop = np.searchsorted([piece.at for piece in pieces], starts + step)
    return np.stack([np.full_like(starts, section), starts, before + first, before + stop], 1)


class _Launcher:
    """The tables of a batch.

    Args:
        parts: which ``supports`` accepts.
        offsets: for each part, the byte in ``messages`` where its message lies.
        upload: for the tables.
        first_squares: for each part, the index of its first value in ``squares``.
        term_offsets: see ``Average``.
    """

    def __init__(
        self,
        parts: Sequence[Part],
        offsets: Sequence[int | None],
        upload: Upload,
        *,
        first_squares: Sequence[int] = (),
        term_offsets: Sequence[int] = (),
    ) -> None:
        self._normalizes = any(isinstance(part.codec, Normalized) for part in parts)
        assert supports(parts)
        assert first_squares or not self._normalizes
        codec, dtype = max(_codec_of(part) or EXACT for part in parts), parts[0].chunk.dtype
        self._constants = getattr(tl, dtype), codec, ROWS
        step, zeros = ROWS * (48 if codec == FIVE_LEVELS else 64), [0] * len(parts)
        tiles, sections, rows = list[Array](), list[Sequence[int]](), list[Sequence[int]]()
        places = zip(parts, offsets, term_offsets or zeros, first_squares or zeros, strict=True)
        for part, offset, terms, square in places:
            number = part.chunk.start // dtype_of(dtype).itemsize
            for is_coded, byte, size, pieces in _sections(part, offset is not None):
                tiles.append(_tiles(len(sections), size, pieces, len(rows), step))
                message = -1 if offset is None else offset + byte
                sections.append((is_coded, size, message, terms + byte, number, square))
                rows += [
                    (field, first - at, at, at + n, not is_coded or exact_at < 0)
                    for field, first, n, at, exact_at in pieces
                ]
        self._grid = (sum(map(len, tiles)),)
        self._tables = (
            upload(np.concatenate(tiles).astype(np.int32)),
            upload(np.array(sections, np.int64)),
            upload(np.array(rows, np.int64)),
        )

    def _launch(self, kernel: Any, addresses: Any, squares: Any, *others: Any) -> None:
        arguments = *self._tables, addresses, squares if self._normalizes else None, *others
        kernel[self._grid](*arguments, *self._constants, num_warps=WARPS, enable_fp_fusion=False)


class Encode(_Launcher):
    """Writes this node's messages. Of a part whose offset is None, it only finds the peaks."""

    def __call__(
        self, addresses: Any, squares: Any, messages: Any, sums: Any, key: int, measures: bool
    ) -> None:
        """Launch the kernel; ``key`` is ``Side.key``."""
        self._launch(kernels.encode, addresses, squares, messages, sums, _int32(key), int(measures))


class Average(_Launcher):
    """Writes the messages with the means of the parts that this node averages.

    Args:
        term_offsets: for each part, the byte in ``terms`` of the first other node's message.
        term_stride: the bytes from there to the next node's.
        masses: a factor for this node, and one for each other node, as in ``mixing.mean``.
    """

    def __init__(
        self,
        parts: Sequence[Part],
        term_offsets: Sequence[int],
        term_stride: int,
        offsets: Sequence[int],
        masses: Sequence[float],
        upload: Upload,
        *,
        first_squares: Sequence[int] = (),
    ) -> None:
        super().__init__(
            parts, offsets, upload, first_squares=first_squares, term_offsets=term_offsets
        )
        self._nodes = term_stride, upload(np.array(masses, np.float64)), len(masses)

    def __call__(
        self,
        addresses: Any,
        squares: Any,
        terms: Any,
        messages: Any,
        sums: Any,
        key: int,
        measures: bool,
    ) -> None:
        """Launch the kernel; ``key`` is ``Side.key``."""
        others = messages, sums, _int32(key), int(measures), terms, *self._nodes
        self._launch(kernels.average, addresses, squares, *others)


class Decode(_Launcher):
    """Writes the means to the gradients, and updates the squares as ``Normalized.learn`` does."""

    def __call__(self, addresses: Any, squares: Any, messages: Any, key: int, period: int) -> None:
        """Launch the kernel; ``key`` says which one of ``period`` stripes is updated."""
        self._launch(kernels.decode, addresses, squares, messages, key % period, period)


def _int32(key: int) -> int:
    """Return the low 32 bits with a sign; a larger number would get a kernel of its own."""
    return (key + 2**31) % 2**32 - 2**31
