"""The codecs of an all-reduce as Triton functions, with the bits of the C loops in ``compression``.

They work on a *tile*: neighbouring values of one message, in float32, shaped [rows, 4, 4, 4]. A row
has four blocks; with five levels it is a record, and the fourth is unused. The last two axes are a
block of 16 values. Triton gives four threads to a row of this shape. With one axis for a block it
would give each value a thread, and need three times the instructions.

``CODEC`` is the number of bits of ``Scaled``, or one of the four constants below. Values are
divided by ``div_rn``, since ``/`` is not exact on a GPU. Magnitudes are compared as integers, since
the maximum of floats drops NaN. bfloat16 is rounded with integers, since Triton's interpreter
truncates it.
"""

from inspect import signature

import triton
import triton.language as tl

from gossip_hvd.compression import five_levels, normalized, scaled

EXACT, FIVE_LEVELS, FLOAT16, BFLOAT16 = map(tl.constexpr, (0, 1, 16, 17))

INFINITE, NAN = tl.constexpr(0x7F800000), tl.constexpr(0x7FC00000)
NOT_FINITE = tl.constexpr(scaled.NOT_FINITE)
MIX_1, MIX_2 = map(tl.constexpr, scaled.MULTIPLIERS)

PEAK = tl.constexpr(five_levels.PEAK)
SMALLEST_PEAK, LARGEST_PEAK = tl.constexpr(77 << 23), tl.constexpr(159 << 23)  # 2⁻⁵⁰, 2³²
FIRST_SCALE, SCALE_STEP = map(tl.constexpr, (five_levels.FIRST_SCALE, five_levels.SCALE_STEP))
ROUNDER = tl.constexpr(1.5 * 2**23)  # A sum with it has no fraction.

RANGE, FIRST_RANGE = tl.constexpr(normalized.RANGE), tl.constexpr(normalized.FIRST_RANGE)
EVEN_RANGE, EMPTY = tl.constexpr(normalized.EVEN_RANGE), tl.constexpr(normalized.EMPTY)
SPIKE, WEIGHT = tl.constexpr(normalized.SPIKE), tl.constexpr(normalized.WEIGHT)
SMALLEST, LARGEST = tl.constexpr(77 << 23), tl.constexpr(177 << 23)  # 2⁻⁵⁰, 2⁵⁰
SMALLEST_SQUARE, DEEPEST = tl.constexpr(27 << 23), tl.constexpr(normalized.DEEPEST << 23)


def unspecialized(function):
    """Make a kernel that is compiled for all values and alignments at once.

    A first launch beside NCCL may deadlock. Only constants, named in capitals, are specialized.
    """
    names = [name for name in signature(function).parameters if name.islower()]
    return triton.jit(function, do_not_specialize=names)


@triton.jit
def bits_of(x):
    """Return the bits of float32 values."""
    return x.to(tl.int32, bitcast=True)


@triton.jit
def value_of(bits):
    """Return the float32 values with these bits."""
    return bits.to(tl.float32, bitcast=True)


@triton.jit
def magnitude(x):
    """Return the bits of |x|, in which NaN is the largest."""
    return bits_of(x) & 0x7FFFFFFF


@triton.jit
def rounded(x, DTYPE: tl.constexpr):
    """Return the nearest values of a dtype, in float32. Like NumPy, round twice to bfloat16."""
    if tl.bfloat16 == DTYPE:
        x = x.to(tl.float32)
        nearest = (bits_of(x) + 0x7FFF + (bits_of(x) >> 16 & 1)) & -0x10000
        x = value_of(tl.where(magnitude(x) > INFINITE, NAN, nearest))
    else:
        x = x.to(DTYPE).to(tl.float32)
    return x


@triton.jit
def load_floats(address, index, mask, DTYPE: tl.constexpr):
    """Return values of an array of that dtype in float32, and zeros outside the mask."""
    if tl.bfloat16 == DTYPE:
        bits = tl.load(address.to(tl.pointer_type(tl.uint16)) + index, mask, 0)
        x = value_of(bits.to(tl.int32) << 16)
    else:
        x = tl.load(address.to(tl.pointer_type(DTYPE)) + index, mask, 0.0).to(tl.float32)
    return x


@triton.jit
def store_floats(address, index, x, mask, DTYPE: tl.constexpr):
    """Write float32 values that are ``rounded`` to an array of that dtype."""
    if tl.bfloat16 == DTYPE:
        bits = (bits_of(x) >> 16).to(tl.int16)
        tl.store(address.to(tl.pointer_type(tl.int16)) + index, bits, mask)
    else:
        tl.store(address.to(tl.pointer_type(DTYPE)) + index, x.to(DTYPE), mask)


@triton.jit
def write(message, tile, x, units, key, CODEC: tl.constexpr):
    """Write a tile's share of a message, and return the values that a receiver will read."""
    if CODEC >= FLOAT16:
        half: tl.constexpr = tl.float16 if CODEC == FLOAT16 else tl.bfloat16
        x = rounded(x, half)
        store_floats(message + 2 * tile.start, tile.index, x, tile.inside, half)
    else:
        if units is not None:
            x = tl.div_rn(x, units)
        if CODEC == FIVE_LEVELS:
            x = _write_levels(message, tile, x)
        else:
            x = _write_scaled(message, tile, x, key, CODEC)
        if units is not None:
            x *= units
    return x


@triton.jit
def read(message, tile, units, CODEC: tl.constexpr):
    """Return a tile's values in a message."""
    if CODEC >= FLOAT16:
        half: tl.constexpr = tl.float16 if CODEC == FLOAT16 else tl.bfloat16
        x = load_floats(message + 2 * tile.start, tile.index, tile.inside, half)
    elif CODEC == FIVE_LEVELS:
        x = _read_levels(message, tile)
    else:
        x = _read_scaled(message, tile, CODEC)
    if units is not None:
        x *= units
    return x


@triton.jit
def places():
    """Return the index of each value in its block."""
    return tl.arange(0, 4)[None, None, :, None] * 4 + tl.arange(0, 4)[None, None, None, :]


@triton.jit
def _block_max(x):
    return tl.max(tl.max(x, 2, keep_dims=True), 3, keep_dims=True)


@triton.jit
def _block_sum(x):
    """Sum each block in the order of the C loops: halves, then neighbours."""
    eight = tl.sum(tl.reshape(x, (x.shape[0], x.shape[1], 2, 2, 2, 2)), 2)
    return tl.sum(tl.sum(tl.sum(eight, 4), 3, True), 2, True)


@triton.jit
def _store_numbers(first_bytes, numbers, mask, BITS: tl.constexpr):
    """Write the numbers of each block end to end, in so many bits each."""
    place = places()
    shifted = numbers.to(tl.uint64 if BITS > 4 else tl.uint32) << place % 8 * BITS
    eights = tl.reshape(shifted, (numbers.shape[0], numbers.shape[1], 2, 2, 4))
    words = tl.broadcast_to(tl.sum(tl.sum(eights, 3, True), 4, True), eights.shape)
    data = tl.reshape(words, numbers.shape) >> place % 8 * 8 % (64 if BITS > 4 else 32)
    tl.store(
        first_bytes + (place // 8 * BITS + place % 8), data.to(tl.uint8), mask & (place % 8 < BITS)
    )


@triton.jit
def _load_numbers(first_bytes, mask, BITS: tl.constexpr):
    """Return what ``_store_numbers`` has written."""
    bit = places() * BITS
    word = tl.load(first_bytes + bit // 8, mask, 0).to(tl.int32)
    if 8 % BITS != 0:
        goes_on = mask & (bit % 8 + BITS > 8)
        word |= tl.load(first_bytes + bit // 8 + 1, goes_on, 0).to(tl.int32) << 8
    return word >> bit % 8 & (1 << BITS) - 1


@triton.jit
def _product(integers, scales, steps):
    """Return a block's integers times its step; NaN, but for zeros, if it was not finite."""
    steps = value_of(tl.where(scales == NOT_FINITE, NAN, steps))
    return tl.where(integers == 0, 0.0, integers.to(tl.float32) * steps)


@triton.jit
def _scaled_places(message, tile, BITS: tl.constexpr):
    """Return where each block's scale lies, and where its integers begin."""
    integers = message + tile.total // 16 + tile.start // 8 * BITS
    return message + tile.start // 16 + tile.block, integers + tile.block * (2 * BITS)


@triton.jit
def _write_scaled(message, tile, x, key, BITS: tl.constexpr):
    most: tl.constexpr = (1 << BITS - 1) - 1
    largest = value_of(tl.minimum(_block_max(magnitude(x)), INFINITE))
    scales = tl.maximum(bits_of(tl.div_rn(largest, most * 1.0)) + 0x7FFFFF >> 23, 16)
    fine = (x * value_of(270 - scales << 23)).to(tl.int32)
    fine = tl.where(scales == NOT_FINITE, (x != 0).to(tl.int32) << 16, fine)
    word = (tile.number.to(tl.int32) + key + tile.index).to(tl.uint32)
    word = (word ^ word >> 16) * MIX_1
    word = (word ^ word >> 13) * MIX_2
    integers = fine + (word >> 16).to(tl.int32) >> 16
    to_scales, to_integers = _scaled_places(message, tile, BITS)
    tl.store(to_scales, scales.to(tl.uint8), tile.inside)
    _store_numbers(to_integers, integers + most, tile.inside, BITS)
    return _product(integers, scales, scales << 23)


@triton.jit
def _read_scaled(message, tile, BITS: tl.constexpr):
    from_scales, from_integers = _scaled_places(message, tile, BITS)
    scales = tl.load(from_scales, tile.inside, 0).to(tl.int32)
    integers = _load_numbers(from_integers, tile.inside, BITS) - ((1 << BITS - 1) - 1)
    return _product(integers, scales, scales << 23)


@triton.jit
def _record_places(message, tile):
    """Return where each row's record begins, whether there is one, and each block's scale."""
    row = tl.arange(0, tile.block.shape[0])[:, None, None, None]
    records = message + tile.start // 48 * 17 + row * 17
    return records, row * 48 < tile.size, records + 14 + tl.arange(0, 4)[None, :, None, None]


@triton.jit
def _write_levels(message, tile, x):
    largest = _block_max(magnitude(x))
    factors = tl.div_rn(PEAK, value_of(tl.maximum(largest, SMALLEST_PEAK)))
    t = x * factors
    q = t + ROUNDER - ROUNDER
    is_empty, is_finite = largest < SMALLEST_PEAK, largest < LARGEST_PEAK
    steps = tl.div_rn(tl.div_rn(_block_sum(t * t), _block_sum(q * t)), factors)
    scales = (bits_of(steps) - (FIRST_SCALE - SCALE_STEP // 2)) // SCALE_STEP
    scales = tl.where(is_empty, 0, tl.where(is_finite, scales, NOT_FINITE))
    integers = tl.where(is_empty, 0, tl.where(is_finite, q.to(tl.int32), (x != 0).to(tl.int32)))
    block = tl.arange(0, 4)[None, :, None, None]
    powers = tl.where(block < 2, 1 + 4 * block, tl.where(block == 2, 25, 0))
    records, has_record, to_scales = _record_places(message, tile)
    _store_numbers(records, tl.sum((integers + 2) * powers, 1, True), has_record, 7)
    tl.store(to_scales, scales.to(tl.uint8), tile.inside)
    return _product(integers, scales, scales * SCALE_STEP + FIRST_SCALE)


@triton.jit
def _read_levels(message, tile):
    records, has_record, from_scales = _record_places(message, tile)
    numbers = _load_numbers(records, has_record, 7)
    scales = tl.load(from_scales, tile.inside, 0).to(tl.int32)
    block = tl.arange(0, 4)[None, :, None, None]
    fifth, third = numbers * 103 >> 9, numbers * 41 >> 10  # numbers // 5, numbers // 25
    digits = tl.where(
        block == 0, numbers - 5 * fifth, tl.where(block == 1, fifth - 5 * third, third)
    )
    return _product(digits - 2, scales, scales * SCALE_STEP + FIRST_SCALE)


@triton.jit
def units_of(squares):
    """Return the values' running RMS relative to the largest in their block."""
    below = tl.minimum(_block_max(squares) - squares, RANGE)
    return value_of((127 << 7) - (below >> 1) << 16)


@triton.jit
def depths(x, units, CODEC: tl.constexpr):
    """Return the values' depths, as ``normalized.depths`` sums them."""
    most: tl.constexpr = 2 if CODEC == FIVE_LEVELS else (1 << CODEC - 1) - 1
    below = bits_of(tl.full((1, 1, 1, 1), 4 * most, tl.float32)) - (127 << 23)
    if units is not None:
        x = tl.div_rn(x, units)
    sizes = tl.minimum(magnitude(x), INFINITE)
    depth = tl.minimum(tl.maximum(_block_max(sizes) - sizes - below, 0), DEEPEST) >> 8
    return tl.where(sizes == 0, 0, depth).to(tl.float32) * (1 / 32768)


@triton.jit
def _square(size):
    value = value_of(tl.minimum(tl.maximum(size, SMALLEST), LARGEST))
    return bits_of(value * value)


@triton.jit
def learned(squares, mean):
    """Return the running mean squares after one more mean; see ``compression/normalized.py``."""
    sizes = magnitude(mean)
    largest, before = _block_max(sizes), _block_max(squares)
    excess = tl.where(before > EMPTY, tl.maximum(_square(largest) - (before + SPIKE << 16), 0), 0)
    square = value_of(tl.maximum(_square(sizes) - excess, SMALLEST_SQUARE))
    means = bits_of(value_of(squares << 16) * (1 - WEIGHT) + square * WEIGHT) + 0x8000 >> 16
    top = _block_max(means)
    is_even = (before < EMPTY) & (_block_sum((sizes != 0).to(tl.int32)) >= 8)
    lowest = top - tl.where(is_even, EVEN_RANGE, tl.where(before > EMPTY, RANGE, FIRST_RANGE))
    highest = tl.where(largest < SMALLEST, EMPTY, tl.where(before == EMPTY, lowest, top))
    return tl.where(largest < INFINITE, tl.minimum(tl.maximum(means, lowest), highest), squares)
