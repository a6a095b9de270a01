"""Gossip's Triton kernels, with the bits of ``buffer/mixing.py`` and ``compression/modulo.c``.

Dtypes are arguments and not constants. So the launches of the self-test compile all that a job will
need, whichever wire it changes to: a first launch beside NCCL may deadlock.
"""

from typing import Any

import numpy as np
import triton
import triton.language as tl

from gossip_hvd.allreduce.kernel_codecs import (
    INFINITE,
    bits_of,
    load_floats,
    magnitude,
    rounded,
    store_floats,
    unspecialized,
    value_of,
)
from gossip_hvd.compression import half_precision, modulo

DTYPES = "float32", "bfloat16", "float16", "float64"
"""A kernel is given a dtype as its index here."""

FLOAT32, BFLOAT16, FLOAT16, FLOAT64 = map(tl.constexpr, range(4))

WEIGHTED, PREDICTED, DIFFERENCES, CHANGE, ADD, EXTEND = map(tl.constexpr, range(6))
"""The forms of ``mix``; see there."""

UNBOUNDED, ZERO, BY_ROW = map(tl.constexpr, range(3))
"""The lower bounds of the results of ``mix``."""

STRETCH = tl.constexpr(4096)
"""The most values in a row of the table of ``mix`` and ``mean``."""

ROW, QUARTER = tl.constexpr(modulo.ROW), tl.constexpr(modulo.ROW // 4)
MAGIC, FINEST, TINY = (tl.constexpr(float(x)) for x in (modulo.MAGIC, modulo.FINEST, modulo.TINY))
MARGIN = tl.constexpr(half_precision.MARGIN)

VALUES, WARPS = 4096, 8
"""A program has so many values, and so many warps. No result depends on it."""


def launch(kernel: Any, rows: int, width: Any, *arguments: Any) -> None:
    """Launch a kernel for so many rows of ``width`` values, on the current stream."""
    each = VALUES // width.value
    kernel[(-(-rows // each),)](rows, *arguments, each, num_warps=WARPS, enable_fp_fusion=False)


def float_argument(number: float) -> int:
    """Return the bits of a float64, as the kernels take it; Triton would round it to float32."""
    return int(np.float64(number).view(np.int64))


@triton.jit
def _load(address, index, mask, dtype, WIDE: tl.constexpr):
    """Return the values of an array in the dtype ``WIDE``, and zeros outside the mask."""
    if dtype == FLOAT32:
        x = load_floats(address, index, mask, tl.float32).to(WIDE)
    elif dtype == BFLOAT16:
        x = load_floats(address, index, mask, tl.bfloat16).to(WIDE)
    elif dtype == FLOAT16:
        x = load_floats(address, index, mask, tl.float16).to(WIDE)
    else:
        x = tl.load(address.to(tl.pointer_type(tl.float64)) + index, mask, 0.0).to(WIDE)
    return x


@triton.jit
def _rounded(x, dtype, WIDE: tl.constexpr):
    if tl.float32 == WIDE:
        if dtype == BFLOAT16:
            x = rounded(x, tl.bfloat16)
        elif dtype == FLOAT16:
            x = rounded(x, tl.float16)
    return x


@triton.jit
def _store(address, index, x, mask, dtype, WIDE: tl.constexpr):
    """Write values that are ``_rounded`` to an array of that dtype."""
    if tl.float64 == WIDE:
        tl.store(address.to(tl.pointer_type(WIDE)) + index, x, mask)
    elif dtype == BFLOAT16:
        store_floats(address, index, x, mask, tl.bfloat16)
    elif dtype == FLOAT16:
        store_floats(address, index, x, mask, tl.float16)
    else:
        store_floats(address, index, x, mask, tl.float32)


@triton.jit
def _float(bits, WIDE: tl.constexpr):
    """Return the number of a ``float_argument``."""
    return bits.to(tl.int64).to(tl.float64, bitcast=True).to(WIDE)


@triton.jit
def _apart(r, s):
    """Return r − s, and 0 for equal infinities."""
    return tl.where((r != s) | (r - s == 0), r - s, 0.0)


@triton.jit
def _stretches(table, rows, ROWS: tl.constexpr):
    """Read a program's rows of a table, which begin behind its first cell.

    A row has the address of a stretch of x, the index of that stretch in the flat arrays, its
    number of values, and the distance between two peers' values if one array has those of all.
    """
    row = tl.program_id(0) * ROWS + tl.arange(0, ROWS)[:, None]
    cells, column, exists = table + 1 + 4 * row, tl.arange(0, STRETCH)[None, :], row < rows
    address, index = tl.load(cells, exists, 0), tl.load(cells + 1, exists, 0) + column
    mask = column < tl.load(cells + 2, exists, 0)
    return address, index, column, mask, tl.load(cells + 3, exists, 0)


@triton.jit
def _raised(x, bound, of_rows, index, mask, dtype, WIDE: tl.constexpr):
    """Return x, or its lower bound in that dtype where x is below it."""
    if bound != UNBOUNDED:
        least = _load(of_rows, index // ROW, mask & (bound == BY_ROW), FLOAT32, WIDE)
        least = _rounded(least, dtype, WIDE)
        x = tl.where(x < least, least, x)
    return x


@triton.jit
def _note_infinite(table, result, mask):
    """Make the table's first cell a float64 infinity if a result is not finite."""
    if tl.max((mask & (result - result != 0)).to(tl.int32)) != 0:
        tl.store(table, 0x7FF0 << 48)


@unspecialized
def mix(
    rows, table, sent, received, total, form, own, wire, weight: tl.int64, rest: tl.int64,
    halves, is_first, is_last, bound, WIDE: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Add one peer's term to a sum; with the last peer, write the result to x where it lies.

        WEIGHTED      x ← rest · x + Σ w r, or (x + r) / 2 if it ``halves``
        PREDICTED     the same with s in place of x, and then x − s is added
        DIFFERENCES   x ← x + Σ w (r − s)
        CHANGE        total ← Σ w (r − s); there is no x
        ADD           x ← x + r
        EXTEND        x ← x + w (x − r), whose product is rounded like x

    x has the dtype ``own``. s and r are the flat arrays ``sent`` and ``received`` in the dtype
    ``wire``, and ``total`` keeps the sum between peers. If the ``bound`` is ``BY_ROW``, ``sent``
    has instead the least result, in float32, for every ``ROW`` values.
    """
    address, index, column, mask, _ = _stretches(table, rows, ROWS)
    sums = total.to(tl.pointer_type(WIDE)) + index
    r = _load(received, index, mask, wire, WIDE)
    s, result = r, r
    if form == EXTEND:
        x = _load(address, column, mask, own, WIDE)
        result = _rounded(_apart(x, r) * _float(weight, WIDE), own, WIDE)
    elif form != ADD:
        if form == WEIGHTED:
            s = _load(address, column, mask, own, WIDE)
        else:
            s = _load(sent, index, mask, wire, WIDE)
        if form >= DIFFERENCES:
            result = _apart(r, s)
        result *= _float(weight, WIDE)
    if is_first == 0:
        result = tl.load(sums, mask, 0.0) + result
    if (is_last == 0) | (form == CHANGE):
        tl.store(sums, result, mask)
    else:
        if form >= DIFFERENCES:
            result = _load(address, column, mask, own, WIDE) + result
        elif halves != 0:
            result = (s + r) * 0.5
        else:
            result = s * _float(rest, WIDE) + result
        result = _rounded(result, own, WIDE)
        if form == PREDICTED:
            x = _load(address, column, mask, own, WIDE)
            result = tl.where(x != s, _rounded(result + (x - s), own, WIDE), result)
        result = _raised(result, bound, sent, index, mask, own, WIDE)
        _store(address, column, result, mask, own, WIDE)
    _note_infinite(table, result, mask & (is_last != 0))


@unspecialized
def mean(rows, table, received, masses, nodes, own, ROWS: tl.constexpr):
    """Replace x by the mean of so many nodes' values times their masses, summed in float64.

    x comes first. The other nodes' values are in ``received``, like x in the dtype ``own``.
    """
    address, index, column, mask, stride = _stretches(table, rows, ROWS)
    total = _load(address, column, mask, own, tl.float64) * tl.load(masses)
    for node in range(1, nodes):
        values = _load(received, index + (node - 1) * stride, mask, own, tl.float64)
        total += values * tl.load(masses + node)
    total /= nodes.to(tl.float64)
    if own == FLOAT64:
        _store(address, column, total, mask, own, tl.float64)
    elif own == FLOAT16:  # NumPy rounds only once to this dtype.
        _store(address, column, rounded(total, tl.float16), mask, own, tl.float32)
    else:
        narrow = _rounded(total.to(tl.float32), own, tl.float32)
        _store(address, column, narrow, mask, own, tl.float32)
    _note_infinite(table, total, mask)


# Modulo quantization. A row is shaped as its four quarters, which share the bytes of a message. ---


@triton.jit
def _these_rows(rows, ROWS: tl.constexpr):
    """Return the numbers of a program's rows, which of them exist, and the place of each value."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)[:, None, None]
    quarter = tl.arange(0, 4)[None, :, None]
    return row, row < rows, quarter * QUARTER + tl.arange(0, QUARTER)[None, None, :]


@triton.jit
def _row_max(x):
    return tl.max(tl.max(x, 1, keep_dims=True), 2, keep_dims=True)


@triton.jit
def _points(x, step, offset):
    """Return the bits of κ + 1.5 · 2²³ for the nearest points."""
    return bits_of((x * tl.div_rn(1.0, step) - offset) + MAGIC)


@triton.jit
def _values(points, step, offset):
    """Return the points themselves, but 0 for the nearest to it."""
    values = ((value_of(points) - MAGIC) + offset) * step
    return tl.where(points == bits_of(-offset + MAGIC), 0.0, values)


@triton.jit
def _store_sums(out, row, exists, points, factors):
    """Write the sum behind each row's hash, modulo 2⁶⁴."""
    products = points.to(tl.uint32, bitcast=True).to(tl.uint64) * factors.to(tl.uint64)
    sums = tl.sum(tl.sum(products, 1, True), 2, True)
    tl.store(out.to(tl.pointer_type(tl.uint64)) + row, sums, exists)


@triton.jit
def _quarter(points, place, number):
    return tl.sum(tl.where(place // QUARTER == number, points, 0), 1, True)


@unspecialized
def encode(
    rows, values, dtype, distances, factors, own, out, key, reach: tl.int64,
    BITS: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Quantize whole rows.

    ``own`` gets x̂ and then the steps. ``out`` gets the rows' sums, their steps, and their residues.
    """
    row, exists, place = _these_rows(rows, ROWS)
    count, offset = rows.to(tl.int64), key.to(tl.float32) * 0.00390625
    x = _load(values, row * ROW + place, exists, dtype, tl.float32)
    largest = _row_max(magnitude(x))
    step = tl.div_rn(tl.load(distances + row, exists, 0.0), _float(reach, tl.float32))
    finest = value_of(largest) * FINEST
    step = tl.where(finest > step, finest, step)
    step = tl.where(step > TINY, step, TINY)
    step = value_of(tl.where(largest < INFINITE, bits_of(step), INFINITE))
    points = _points(x, step, offset)
    sent = tl.where(bits_of(step) < INFINITE, _values(points, step, offset), x)
    tl.store(own + row * ROW + place, sent, exists)
    tl.store(own + count * ROW + row, step, exists)
    _store_sums(out, row, exists, points, tl.load(factors + place))
    tl.store((out + 8 * count).to(tl.pointer_type(tl.float32)) + row, step, exists)
    if BITS == 4:
        high = tl.where(place < QUARTER, _quarter(points, place, 2), _quarter(points, place, 3))
        points = points & 15 | high << 4
    if BITS == 6:
        points = points & 63 | (_quarter(points, place, 3) >> place // QUARTER * 2) << 6
    width: tl.constexpr = ROW * BITS // 8
    tl.store(out + 12 * count + row * width + place, points.to(tl.uint8), exists & (place < width))


@unspecialized
def decode(rows, message, factors, own, theirs, out, key, BITS: tl.constexpr, ROWS: tl.constexpr):
    """Read a message that has the steps of whole rows, and then their residues.

    ``theirs`` is written like ``own``. ``out`` gets the rows' sums, and their distances in steps.
    """
    row, exists, place = _these_rows(rows, ROWS)
    count, offset = rows.to(tl.int64), key.to(tl.float32) * 0.00390625
    step = tl.load(message.to(tl.pointer_type(tl.float32)) + row, exists, 1.0)
    width: tl.constexpr = ROW * BITS // 8
    residues = message + 4 * count + row * width
    low = tl.load(residues + place % width, exists, 0).to(tl.int32)
    if BITS == 4:
        low = low >> place // width * 4
    if BITS == 6:
        pairs = tl.where(place < width, (low >> 6) << place // QUARTER * 2, 0)
        low = tl.where(place < width, low, tl.sum(pairs, 1, True))
    points = _points(tl.load(own + row * ROW + place, exists, 0.0), step, offset)
    nearest = ((low - points) << 32 - BITS) >> 32 - BITS  # The highest bit is a sign.
    points += nearest
    tl.store(theirs + row * ROW + place, _values(points, step, offset), exists)
    tl.store(theirs + count * ROW + row, step, exists)
    _store_sums(out, row, exists, points, tl.load(factors + place))
    tl.store(out + 8 * count + row, _row_max(tl.abs(nearest)).to(tl.uint8), exists)


@triton.jit
def _for_mixing(x, step, least, magic):
    """See ``compression/half_precision.py``."""
    margin = tl.where(magnitude(step) < INFINITE, step, 0.0) * MARGIN
    exponent = bits_of(value_of(magnitude(x)) + margin) & INFINITE
    once = value_of(tl.maximum(exponent, bits_of(least))) * magic
    twice = once + once
    return tl.where(bits_of(twice) < INFINITE, (((x + once) - once) + twice) - twice, x)


@unspecialized
def subtracted(rows, own, out, least: tl.int64, magic: tl.int64, ROWS: tl.constexpr):
    """Write x̂ as ``difference`` subtracts it from the values of 16-bit weights."""
    row, exists, place = _these_rows(rows, ROWS)
    s = tl.load(own + row * ROW + place, exists, 0.0)
    step = tl.load(own + rows.to(tl.int64) * ROW + row, exists, 0.0)
    s = _for_mixing(s, step, _float(least, tl.float32), _float(magic, tl.float32))
    tl.store(out + row * ROW + place, s, exists)


@unspecialized
def difference(
    rows, own, theirs, change, places, again, distances, has_again, weight: tl.int64, is_first,
    least: tl.int64, magic: tl.int64, ROWS: tl.constexpr,
):  # fmt: skip
    """Add one peer's w (r − x̂) to ``change``, which is ``theirs`` for the first peer.

    If some rows have come again in full, ``places`` has each row's index in ``again`` or −1, and
    ``distances`` gets theirs. ``least`` and ``magic`` are a ``Precision``, or 0 for float32.
    """
    row, exists, place = _these_rows(rows, ROWS)
    index, steps = row * ROW + place, rows.to(tl.int64) * ROW + row
    s, r = tl.load(own + index, exists, 0.0), tl.load(theirs + index, exists, 0.0)
    if has_again != 0:
        at = tl.load(places + row, exists, -1).to(tl.int64)
        r = tl.where(at < 0, r, tl.load(again + at * ROW + place, at >= 0, 0.0))
        tl.store(distances + at, value_of(_row_max(magnitude(r - s))), at >= 0)
    if magic != 0:
        smallest, factor = _float(least, tl.float32), _float(magic, tl.float32)
        s = _for_mixing(s, tl.load(own + steps, exists, 0.0), smallest, factor)
        r = _for_mixing(r, tl.load(theirs + steps, exists, 0.0), smallest, factor)
    term = _apart(r, s) * _float(weight, tl.float32)
    if is_first == 0:
        term = tl.load(change + index, exists, 0.0) + term
    tl.store(change + index, term, exists)


SINGLE = tl.constexpr(1)
"""The values in a row of the table of ``gather``."""


@unspecialized
def gather(rows, table, out, ROWS: tl.constexpr):
    """Write in float32 the values whose addresses and dtypes are the rows of a table."""
    row = tl.program_id(0) * ROWS + tl.arange(0, ROWS)
    exists = row < rows
    address, kind = tl.load(table + 2 * row, exists, 0), tl.load(table + 2 * row + 1, exists, -1)
    x = tl.zeros([ROWS], tl.float32)
    for dtype in tl.static_range(FLOAT64 + 1):
        x = tl.where(kind == dtype, _load(address, 0, kind == dtype, dtype, tl.float32), x)
    tl.store(out + row, x, exists)
