"""Gossip's Triton kernels, with the bits of ``buffer/mixing.py``.

Dtypes are arguments and not constants. So the launches of the self-test compile all that a job will
need, whichever wire it changes to: a first launch beside NCCL may deadlock.
"""

from inspect import signature

import triton
import triton.language as tl

from gossip_hvd.allreduce.kernel_codecs import load_floats, rounded, store_floats

DTYPES = "float32", "bfloat16", "float16", "float64"
"""A kernel is given a dtype as its index here."""

FLOAT32, BFLOAT16, FLOAT16, FLOAT64 = map(tl.constexpr, range(4))

WEIGHTED, PREDICTED, DIFFERENCES, CHANGE, ADD = map(tl.constexpr, range(5))
"""The forms of ``mix``; see there."""

STRETCH = tl.constexpr(4096)
"""The most values in a row of the table of ``mix``."""

VALUES, WARPS = 4096, 8
"""A program has so many values, and so many warps. No result depends on it."""


def launch(kernel, rows, width, *arguments):
    """Launch a kernel for so many rows of ``width`` values, on the current stream."""
    each = VALUES // width.value
    kernel[(-(-rows // each),)](rows, *arguments, each, num_warps=WARPS, enable_fp_fusion=False)


def _kernel(function):
    """Compile for all values and alignments at once; constants have names in capitals."""
    names = [name for name in signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=names)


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
    """Return the number with these bits of a float64; Triton would pass a float as float32."""
    return bits.to(tl.int64).to(tl.float64, bitcast=True).to(WIDE)


@triton.jit
def _apart(r, s):
    """Return r − s, and 0 for equal infinities."""
    return tl.where((r != s) | (r - s == 0), r - s, 0.0)


@_kernel
def mix(
    rows, table, sent, received, total, form, own, wire, weight: tl.int64, rest: tl.int64,
    halves, is_first, is_last, WIDE: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Add one peer's term to a sum; with the last peer, write the result to x where it lies.

        WEIGHTED      x ← rest · x + Σ w r, or (x + r) / 2 if it ``halves``
        PREDICTED     the same with s in place of x, and then x − s is added
        DIFFERENCES   x ← x + Σ w (r − s)
        CHANGE        total ← Σ w (r − s); there is no x
        ADD           x ← x + r

    x has the dtype ``own``. s and r are the flat arrays ``sent`` and ``received`` in the dtype
    ``wire``, and ``total`` keeps the sum between peers. The table's first cell becomes a float64
    infinity if a result is not finite. Each of its rows behind that has the address of a stretch
    of x, the index of that stretch in the flat arrays, and its number of values.
    """
    row = tl.program_id(0) * ROWS + tl.arange(0, ROWS)[:, None]
    cells, column = table + 1 + 3 * row, tl.arange(0, STRETCH)[None, :]
    address, index = tl.load(cells, row < rows, 0), tl.load(cells + 1, row < rows, 0) + column
    mask = column < tl.load(cells + 2, row < rows, 0)
    sums = total.to(tl.pointer_type(WIDE)) + index
    r = _load(received, index, mask, wire, WIDE)
    s, result = r, r
    if form != ADD:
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
        _store(address, column, result, mask, own, WIDE)
    if (is_last != 0) & (tl.max((mask & (result - result != 0)).to(tl.int32)) != 0):
        tl.store(table, 0x7FF0 << 48)
