"""Finds out whether a quantized all-reduce can carry this step's gradients.

Beyond its codec's range a finite gradient would become NaN, or a whole tensor zero. Such a step is
averaged exactly instead. A gradient that is not finite stays so in any case.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import ml_dtypes
import numpy as np

from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.methods.plan import GRADIENTS

GROWTH = 4
"""The most by which two roundings, of the terms and of their mean, enlarge a value."""

PIECE = 1 << 19
"""Bytes that are read at once, so that the second pass over them finds them in the cache."""


def gradients_fit(spec: RoundSpec, meanwhile: Callable[[], object]) -> bool:
    """Return whether this rank's part of the loaded gradients fits; ``meanwhile`` polls."""
    ctx = spec.ctx
    codec = CODECS[str(spec.plan.stages[0].codec_name)]
    (least, most), growth = codec.peaks, GROWTH * codec.gain
    least *= GROWTH * len(ctx.nodes)  # Only one node may have a gradient.
    layout, device, unpolled = ctx.layout, ctx.values.device, 0
    mine = [
        i
        for i, start in enumerate(layout.offsets)
        if layout.fields[i].size and any(span.start <= start < span.stop for span in ctx.shard)
    ]
    on_device = device.peaks(GRADIENTS, mine) if device else []
    for place, i in enumerate(mine):
        field, start = layout.fields[i], layout.offsets[i]
        dtype, peaks = dtype_of(field.dtype), [*on_device[place : place + 1]]
        pieces = () if device else _peaks(ctx.values.memory, start, start + field.nbytes, dtype)
        for peak in pieces:
            peaks.append(peak)
            unpolled += min(field.nbytes, PIECE)
            if unpolled >= PIECE:
                unpolled = 0
                meanwhile()
        limit = min(most, float(ml_dtypes.finfo(dtype).max)) / growth  # type: ignore[no-untyped-call]
        peak = float(np.max(peaks))
        if 0 < peak < least or limit <= peak < np.inf:
            return False
    return True


def _peaks(memory: Memory, start: int, stop: int, dtype: np.dtype[np.generic]) -> Iterator[float]:
    """Yield the largest magnitude in each piece of a gradient; NaN if there is one.

    As signed integers the largest positive value is largest, and as unsigned the most negative.
    """
    signed, unsigned = (np.dtype(f"{kind}{dtype.itemsize}") for kind in "iu")
    magnitude = int(np.iinfo(signed).max)
    for first in range(start, stop, PIECE):
        last = min(first + PIECE, stop)
        if (data := memory.stretch(GRADIENTS, first, last)) is None:
            memory.read(GRADIENTS, first, last, data := np.empty(last - first, np.uint8))
        bits = max(int(data.view(signed).max()), int(data.view(unsigned).max()) & magnitude)
        yield float(np.array(bits, unsigned).view(dtype))
