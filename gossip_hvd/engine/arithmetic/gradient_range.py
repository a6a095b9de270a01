"""Finds out whether a quantized all-reduce can carry this step's gradients.

Beyond its codec's range a finite gradient would become NaN, or a whole tensor zero. Such a step is
averaged exactly instead. A gradient that is not finite stays so in any case.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

import ml_dtypes
import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.methods.plan import GRADIENTS

GROWTH = 4
"""The most by which two roundings, of the terms and of their mean, enlarge a value."""

PIECE = 1 << 21
"""Bytes that are read between two polls."""


class GradientRange:
    """Finds the *peak*, which is the largest magnitude, of each gradient in one round.

    Chunks that leave during backward are read just before they are encoded, so both passes share
    the processor's cache, and no pass over the whole model follows backward.
    """

    def __init__(self, spec: RoundSpec) -> None:
        self._spec, self._layout = spec, spec.ctx.layout
        self._peak_bits, self._bytes_read = Counter[int](), Counter[int]()  # by field

    def read_chunks(self, memory: Memory, chunks: Iterable[Chunk]) -> None:
        """Read these chunks' gradients, each chunk at most once."""
        for chunk in chunks:
            for index, start, stop in self._layout.pieces(chunk.start, chunk.stop):
                self._read(memory, index, start, stop)

    def forget(self) -> None:
        """Drop what has been read, since backward has changed it."""
        self._peak_bits.clear()
        self._bytes_read.clear()

    def fits(self, meanwhile: Callable[[], object]) -> bool:
        """Return whether this rank's part of the loaded gradients fits; ``meanwhile`` polls."""
        ctx, layout = self._spec.ctx, self._layout
        codec = CODECS[str(self._spec.plan.stages[0].codec_name)]
        (least, most), growth = codec.peaks, GROWTH * codec.gain
        least *= GROWTH * len(ctx.nodes)  # Only one node may have a gradient.
        mine = [
            i
            for i, start in enumerate(layout.offsets)
            if layout.fields[i].size and any(span.start <= start < span.stop for span in ctx.shard)
        ]
        device = ctx.values.device
        peaks = device.peaks(GRADIENTS, mine) if device else self._peaks_on_host(mine, meanwhile)
        for i, peak in zip(mine, peaks, strict=True):
            limit = min(most, _largest_finite(layout.fields[i].dtype)) / growth
            if 0 < peak < least or limit <= peak < np.inf:
                return False
        return True

    def _peaks_on_host(self, indices: list[int], meanwhile: Callable[[], object]) -> list[float]:
        """Return these fields' peaks, and read those that no chunks have covered; NaN stays NaN."""
        peaks, unpolled = [], 0
        for index in indices:
            field, start = self._layout.fields[index], self._layout.offsets[index]
            stop, is_read = start + field.nbytes, self._bytes_read[index] == field.nbytes
            for first in () if is_read else range(start, stop, PIECE):
                last = min(first + PIECE, stop)
                self._read(self._spec.ctx.values.memory, index, first, last)
                if (unpolled := unpolled + last - first) >= PIECE:
                    unpolled = 0
                    meanwhile()
            dtype = dtype_of(field.dtype)
            peaks.append(float(np.array(self._peak_bits[index], f"u{dtype.itemsize}").view(dtype)))
        return peaks

    def _read(self, memory: Memory, index: int, start: int, stop: int) -> None:
        """Read the gradient at these addresses, which lie in the field with that index."""
        if (data := memory.stretch(GRADIENTS, start, stop)) is None:
            memory.read(GRADIENTS, start, stop, data := np.empty(stop - start, np.uint8))
        width = dtype_of(self._layout.fields[index].dtype).itemsize
        bits = _peak_loop(width)((stop - start) // width, data.ctypes.data)
        self._peak_bits[index] = max(self._peak_bits[index], bits)
        self._bytes_read[index] += stop - start


@cache
def _peak_loop(width: int) -> Any:
    """Return the function of ``gradient_range.c`` for floats of so many bytes."""
    loop = getattr(library(), f"gossip_peak_{8 * width}")
    loop.argtypes, loop.restype = [ctypes.c_long, ctypes.c_void_p], ctypes.c_int64
    return loop


@cache
def _largest_finite(dtype: str) -> float:
    return float(ml_dtypes.finfo(dtype_of(dtype)).max)  # type: ignore[no-untyped-call]
