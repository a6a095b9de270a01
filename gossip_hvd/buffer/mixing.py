"""The arithmetic of mixing: x ← x + Σⱼ wⱼ (rⱼ − s), in blocks that stay in the cache.

``now`` are the node's present values, ``sent`` the values that it has sent, ``received`` those that
its peers have sent. If ``sent`` is ``now``, this is x ← (1 − Σw) x + Σ wⱼ rⱼ and is computed so.
Otherwise (sent earlier, or rounded for the wire) the difference form keeps the mean over all nodes
exact: every s that one node subtracts is an r that another adds. Equal infinities do not differ, so
a bias of −∞ stays. For float32 the loops of ``mixing.c`` do the same in one pass and without
Python's lock.
"""

from __future__ import annotations

import ctypes
import math
import struct
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from gossip_hvd.buffer.compiled import library

Array = NDArray[Any]

Scattered = tuple[ctypes.c_long, bytes, bytes]
"""A number of tensors, and for each a ``Place`` of ``floats.h`` and its address."""

BLOCK = 1 << 15
"""Elements of one block; a few blocks fit into the second-level cache of a core."""

FLOAT32 = np.dtype(np.float32)

FEWEST = 1 << 8
"""Values below which NumPy is as fast."""

_POINTER: Any = ctypes.c_char * 0  # NumPy's own way to an address runs Python code.

pointer = _POINTER.from_buffer
"""Returns a writable, contiguous array as the argument of a C function."""


@lru_cache(maxsize=32)
def dtype_of(name: str) -> np.dtype[Any]:
    """The NumPy dtype of that name, bfloat16 included."""
    return np.dtype(ml_dtypes.bfloat16) if name == "bfloat16" else np.dtype(name)


@lru_cache(maxsize=32)
def name_of(dtype: np.dtype[Any]) -> str:
    """The name of a dtype; NumPy makes it anew each time."""
    return str(dtype)


def accumulator(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """The dtype in which values of ``dtype`` are summed: at least float32."""
    return np.dtype(np.float64) if dtype == np.float64 else np.dtype(np.float32)


def combine(
    now: Array, sent: Array, received: Sequence[Array], weights: Sequence[float], out: Array
) -> None:
    """``out ← now + Σⱼ weights[j] · (received[j] − sent)``.

    Args:
        now: 1-D, the values to update.
        sent: 1-D, same length; pass ``now`` itself if nothing has changed since the send.
        received: one 1-D array for each peer; floating, may be of a smaller dtype than ``now``.
        weights: one for each peer, in the same order.
        out: 1-D, same dtype as ``now``; may be ``now``.
    """
    if not received:
        out[...] = now
    elif in_one_pass(now, sent, received, weights, out) is not None:
        return
    elif sent is not now:
        scratch = np.empty(min(BLOCK, now.size), accumulator(now.dtype))
        for part in cache_blocks(now.size):
            change = scratch[: part.stop - part.start]
            difference(sent[part], [values[part] for values in received], weights, out=change)
            add(now[part], change, out=out[part])
    elif now.dtype == np.float32 and len(received) == 1 and received[0].dtype == now.dtype:
        _combine_one(now, received[0], weights[0], out)
    else:
        _combine_fresh(now, received, weights, out)


def combine_predicted(
    now: Array, sent: Array, received: Sequence[Array], weights: Sequence[float]
) -> bool:
    """``now ← W sent + (now − sent)``; returns True if the result is known to be finite.

    Where ``sent`` equals ``now``, these are the bits of ``combine`` for values that were sent in
    place.
    """
    if len(received) == 1 and fit(now, sent, received[0]):
        name, factors = _loop_for(weights[0])
        return run(f"{name}_predicted", factors, sent, received[0], now)
    scratch, wide = np.empty(min(BLOCK, now.size), now.dtype), accumulator(now.dtype)
    with np.errstate(invalid="ignore"):
        for part in cache_blocks(now.size if received else 0):
            mixed, guess = scratch[: part.stop - part.start], sent[part]
            combine(guess, guess, [values[part] for values in received], weights, out=mixed)
            if (wrong := now[part] != guess).any():
                corrected = mixed.astype(wide) + minus(now[part], guess, wide)
                mixed[wrong] = corrected[wrong]
            now[part] = mixed
    return False


def combine_scattered(
    tensors: Sequence[Array], places: bytes, predicted: Array | None, received: Array, weight: float
) -> bool | None:
    """Mix one peer's chunk of float32 into all tensors that it lies in, by one compiled loop.

    Args:
        tensors: see ``FieldMemory.float32_places``.
        places: likewise.
        predicted: what was sent, for ``combine_predicted``; None for ``combine`` in place.
        received: the peer's values.
        weight: of the peer.

    Returns:
        Whether the results are finite; None if nothing was mixed, since a tensor is not aligned.
    """
    how = ctypes.c_float(weight), ctypes.c_float(1.0 - weight), int(weight == 0.5)
    return _run_scattered("blend", tensors, places, how, predicted, received)


def add_scattered(
    tensors: Sequence[Array], places: bytes, sent: Array | None, received: Array, weight: float
) -> bool | None:
    """As ``combine_scattered``, in difference form; without ``sent``, ``received`` is added."""
    return _run_scattered("add", tensors, places, [ctypes.c_float(weight)], sent, received)


def _run_scattered(
    name: str,
    tensors: Sequence[Array],
    places: bytes,
    factors: Sequence[object],
    sent: Array | None,
    received: Array,
) -> bool | None:
    if (where := scattered(tensors, places)) is None:
        return None
    values = None if sent is None else pointer(sent), pointer(received)
    return bool(getattr(library(), f"gossip_{name}_scattered")(*where, *factors, *values))


def scattered(tensors: Sequence[Array], places: bytes) -> Scattered | None:
    """Return places in float32 tensors as C takes them; None if a tensor is not aligned."""
    addresses = [*map(ctypes.addressof, map(pointer, tensors))]
    if math.gcd(*addresses) % FLOAT32.itemsize:
        return None  # Weights that are mapped from a file may not be aligned.
    return ctypes.c_long(len(tensors)), places, struct.pack(f"{len(tensors)}P", *addresses)


def _loop_for(weight: float) -> tuple[str, tuple[float, ...]]:
    return ("halve", ()) if weight == 0.5 else ("blend", (weight, 1.0 - weight))


def in_one_pass(
    now: Array, sent: Array, received: Sequence[Array], weights: Sequence[float], out: Array
) -> bool | None:
    """``combine`` by a compiled loop; returns whether ``out`` is finite, or None if none fits."""
    if len(received) != 1 or not fit(now, out):
        return None
    if halves := _bits_of_bfloat16(now.shape, received[0], sent):
        return run("add_bfloat16_difference", weights, now, *halves, out)
    if not fit(now, sent, received[0]):
        return None
    if sent is not now:
        return run("add_difference", weights, now, received[0], sent, out)
    name, factors = _loop_for(weights[0])
    return run(name, factors, now, received[0], out)


def _bits_of_bfloat16(shape: tuple[int, ...], *arrays: Array) -> list[Array]:
    """Return the arrays as integers; none unless all are bfloat16 of this shape, without gaps."""
    for array in arrays:
        if array.shape != shape or array.dtype != ml_dtypes.bfloat16 or not array.flags.carray:
            return []
    return [array.view(np.uint16) for array in arrays]


def difference(
    sent: Array, received: Sequence[Array], weights: Sequence[float], out: Array
) -> None:
    """``out ← Σⱼ weights[j] · (received[j] − sent)``: what ``combine`` adds to the present values.

    Args:
        sent: as for ``combine``, like the next two.
        received: of at least one peer.
        weights: one for each peer.
        out: 1-D, in the ``accumulator`` of the values' dtype; may be ``received[0]``.
    """
    if fit(sent, *received, out):
        run("difference", weights[:1], received[0], sent, out)
        for values, weight in zip(received[1:], weights[1:], strict=True):
            run("add_difference", [weight], out, values, sent, out)
        return
    scratch = np.empty((2, min(BLOCK, out.size)), out.dtype)
    for part in cache_blocks(out.size):
        total, (term, base) = out[part], scratch[:, : part.stop - part.start]
        own = _widen(sent[part], base)
        for i, (values, weight) in enumerate(zip(received, weights, strict=True)):
            target = term if i else total
            _subtract(_widen(values[part], target), own, out=target)
            np.multiply(target, out.dtype.type(weight), out=target)
            if i:
                np.add(total, term, out=total)


def add(now: Array, change: Array, out: Array) -> None:
    """``out ← now + change``, rounded once; ``change`` as ``difference`` has made it."""
    if now.dtype == change.dtype:
        np.add(now, change, out=out)
        return
    scratch = np.empty(min(BLOCK, now.size), change.dtype)
    for part in cache_blocks(now.size):
        mine = _widen(now[part], scratch[: part.stop - part.start])
        out[part] = np.add(mine, change[part], out=mine)


def extend_step(now: Array, sent: Array, factor: float) -> None:
    """``now ← now + factor · (now − sent)``; the product is rounded to the dtype of ``now``."""
    if factor and sent is not now:
        wide = accumulator(now.dtype)
        now += (wide.type(factor) * minus(now, sent, wide)).astype(now.dtype)


def minus(one: Array, other: Array, dtype: DTypeLike) -> Array:
    """``one − other`` as a new array of this dtype, and 0 for equal infinities."""
    out = one.astype(dtype)
    _subtract(out, other.astype(dtype, copy=False), out)
    return out


def _subtract(theirs: Array, own: Array, out: Array) -> None:
    """``out ← theirs − own``, and 0 for equal infinities."""
    infinite = np.isinf(own)
    if infinite.any():
        equal = infinite & (theirs == own)
        theirs, own = np.where(equal, 0, theirs), np.where(equal, 0, own)
    np.subtract(theirs, own, out=out)


def cache_blocks(size: int) -> Iterator[slice]:
    """Slices that cover so many elements; arrays of their size stay in the cache."""
    return (slice(start, min(start + BLOCK, size)) for start in range(0, size, BLOCK))


def _combine_fresh(
    now: Array, received: Sequence[Array], weights: Sequence[float], out: Array
) -> None:
    """``out ← (1 − Σw) now + Σⱼ weights[j] · received[j]``."""
    wide = accumulator(now.dtype)
    scratch = np.empty((3, min(BLOCK, now.size)), wide)
    rest = wide.type(1.0 - sum(weights))
    for part in cache_blocks(now.size):
        total, term, base = scratch[:, : part.stop - part.start]
        for i, (values, weight) in enumerate(zip(received, weights, strict=True)):
            target = term if i else total
            np.multiply(_widen(values[part], term), wide.type(weight), out=target)
            if i:
                np.add(total, term, out=total)
        mine = np.multiply(_widen(now[part], base), rest, out=base)
        if out.dtype == wide:
            np.add(mine, total, out=out[part])
        else:
            out[part] = np.add(mine, total, out=total)


def _widen(values: Array, scratch: Array) -> Array:
    """The values in the accumulator's dtype: themselves, or a copy of them in ``scratch``."""
    if values.dtype == scratch.dtype:
        return values
    scratch[...] = values
    return scratch


def _combine_one(now: Array, received: Array, weight: float, out: Array) -> None:
    """The common case, one peer and float32, with as few passes as possible."""
    rest, share = np.float32(1.0 - weight), np.float32(weight)
    scratch = np.empty(min(BLOCK, now.size), np.float32)
    for part in cache_blocks(now.size):
        mine, theirs, tmp = now[part], received[part], scratch[: part.stop - part.start]
        if weight == 0.5:
            np.add(mine, theirs, out=tmp)
            np.multiply(tmp, share, out=out[part])
        else:
            np.multiply(theirs, share, out=tmp)
            np.multiply(mine, rest, out=out[part])
            np.add(out[part], tmp, out=out[part])


def mean(values: Sequence[Array], out: Array, masses: Sequence[float] = ()) -> None:
    """``out ← (1/n) Σ values``, summed in float64 and rounded once.

    Args:
        values: 1-D arrays of one length.
        out: 1-D, same length; may be one of ``values``.
        masses: a factor for each of ``values``, with a sum of n; by default 1.
    """
    if any(mass != 1.0 for mass in masses):
        for part in cache_blocks(out.size):
            pairs = zip(values, masses, strict=True)
            mean([np.multiply(one[part], m, dtype=np.float64) for one, m in pairs], out[part])
        return
    if fit(*values, out):
        starts = (ctypes.c_void_p * len(values))(*(one.ctypes.data for one in values))
        sizes = map(ctypes.c_long, (out.size, len(values)))
        library().gossip_mean(*sizes, starts, pointer(out))
        return
    total = np.empty(min(BLOCK, out.size), np.float64)
    for part in cache_blocks(out.size):
        acc = total[: part.stop - part.start]
        acc[...] = values[0][part]
        for other in values[1:]:
            np.add(acc, other[part], out=acc, dtype=np.float64)
        np.divide(acc, len(values), out=acc)
        out[part] = acc


def fit(*arrays: Array) -> bool:
    """Whether there are compiled loops for these arrays: float32 of one length, without gaps."""
    shape = (max(arrays[0].size, FEWEST),)
    for array in arrays:
        if array.shape != shape or array.dtype != FLOAT32 or not array.flags.carray:
            return False
    return True


def run(name: str, factors: Sequence[float], *arrays: Array) -> bool:
    """Run the loop of that name on arrays that ``fit``; returns whether its results are finite."""
    loop = getattr(library(), f"gossip_{name}")
    pointers = map(pointer, arrays)
    return bool(loop(ctypes.c_long(arrays[0].size), *map(ctypes.c_float, factors), *pointers))
