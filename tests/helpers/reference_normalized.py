"""The normalized codecs in NumPy, with the bits that their C loops must give."""

from __future__ import annotations

import numpy as np

from gossip_hvd.compression import five_levels
from gossip_hvd.compression.codec import Side
from gossip_hvd.compression.five_levels import FIRST_SCALE, NOT_FINITE, PEAK, SCALE_STEP, FiveLevels
from gossip_hvd.compression.normalized import (
    EMPTY,
    EVEN_RANGE,
    FIRST_RANGE,
    LARGEST,
    OCTAVE,
    RANGE,
    SMALLEST,
    SPIKE,
    STRIPE,
    WEIGHT,
)

STEPS = (FIRST_SCALE + SCALE_STEP * np.arange(256, dtype=np.uint32)).view(np.float32)
STEPS[NOT_FINITE] = np.nan


def stored_squares(squares):
    """Return mean squares in the 16 bits of ``Side.squares``."""
    return (squares.astype(np.float32).view(np.int32) + 0x8000 >> 16).astype(np.uint16)


def encode(codec, values, side):
    with np.errstate(over="ignore"):
        x = values / units(side.squares)
    if isinstance(codec.inner, FiveLevels):
        return in_five_levels(x)[: codec.nbytes(x.size)]
    codec.inner.encode(x, message := np.empty(codec.nbytes(x.size), np.uint8), side)
    return message


def decode(codec, message, side):
    if isinstance(codec.inner, FiveLevels):
        return from_five_levels(message)[: side.squares.size] * units(side.squares)
    return codec.inner.decode(message, Side()) * units(side.squares)


def learnt(codec, message, side, period):
    """The running mean squares after a round with this mean."""
    squares = side.squares.reshape(-1, 16).copy()
    sizes = np.abs(decode(codec, message, side)).reshape(squares.shape)
    starts = side.address // 4 + side.key % period * STRIPE + 16 * np.arange(len(sizes))
    largest = sizes.max(axis=1)
    with np.errstate(invalid="ignore"):
        is_due = (starts // STRIPE % period == 0) & (largest < np.inf)
    squares[is_due] = updated_squares(squares[is_due].astype(np.int32), sizes[is_due])
    squares[is_due & (largest < SMALLEST)] = EMPTY
    return squares.ravel()


def units(squares):
    """Halving the bits of a float is nearly its square root."""
    squares = squares.reshape(-1, 16).astype(np.int32)
    below = np.minimum(squares.max(axis=1, keepdims=True) - squares, RANGE)
    return (127 * OCTAVE - (below >> 1) << 16).view(np.float32).ravel()


def updated_squares(old, sizes):
    """Return the next v of some blocks, from |g|."""
    top = old.max(axis=1, keepdims=True)
    bits = (sizes.clip(np.float32(SMALLEST), np.float32(LARGEST)) ** 2).view(np.int32)
    excess = (bits.max(axis=1, keepdims=True) - (top + SPIKE << 16)).clip(0) * (top > EMPTY)
    squares = (bits - excess).clip(np.float32(SMALLEST**2).view(np.int32)).view(np.float32)
    means = (old << 16).view(np.float32) * np.float32(1 - WEIGHT) + squares * np.float32(WEIGHT)
    new = stored_squares(means).astype(np.int32)
    is_even = (top < EMPTY) & (2 * np.count_nonzero(sizes, 1, keepdims=True) >= sizes.shape[1])
    ranges = np.where(top > EMPTY, RANGE, np.where(is_even, EVEN_RANGE, FIRST_RANGE))
    floors = new.max(axis=1, keepdims=True) - ranges
    return np.where(top == EMPTY, floors, new.clip(floors))


def in_five_levels(values):
    x = np.zeros((-(-values.size // 48) * 3, 16), np.float32)
    x.ravel()[: values.size] = values
    with np.errstate(all="ignore"):
        largest = np.abs(x).max(axis=1)
        factors = np.float32(PEAK) / largest
        t = x * factors[:, None]
        q = np.rint(t)
        steps = row_sums(t * t) / row_sums(q * t) / factors
        is_empty, is_finite = largest < five_levels.SMALLEST, largest < five_levels.LARGEST
    scales = (steps.view(np.int32).astype(np.int64) - FIRST_SCALE + SCALE_STEP // 2) // SCALE_STEP
    scales = np.where(is_empty, 0, np.where(is_finite, scales, NOT_FINITE))
    q = np.where(is_empty[:, None], 0, np.where(is_finite[:, None], q, x != 0))
    digits = (q + 2).astype(np.uint8).reshape(-1, 3, 16)
    numbers = digits[:, 0] + 5 * digits[:, 1] + 25 * digits[:, 2]
    bits = np.unpackbits(numbers.reshape(-1, 1), 1, 7, "little")
    integers = np.packbits(bits, bitorder="little").reshape(-1, 14)
    return np.hstack([integers, scales.astype(np.uint8).reshape(-1, 3)]).ravel()


def from_five_levels(message):
    records = np.pad(message, (0, -message.size % 17)).reshape(-1, 17)
    bits = np.unpackbits(records[:, :14], bitorder="little").reshape(-1, 7)
    numbers = np.packbits(bits, 1, "little").reshape(-1, 16)
    q = np.stack([numbers % 5, numbers // 5 % 5, numbers // 25], 1).astype(np.float32) - 2
    return np.where(q, q * STEPS[records[:, 14:, None]], q).ravel()


def row_sums(matrix):
    """In the order of the C loops: halves, then neighbours."""
    sums = matrix[:, :8] + matrix[:, 8:]
    while sums.shape[1] > 1:
        sums = sums[:, ::2] + sums[:, 1::2]
    return sums[:, 0]
