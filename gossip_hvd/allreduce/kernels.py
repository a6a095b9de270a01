"""The three stages of an all-reduce on a GPU, each as one Triton kernel for many parts.

A message has up to two *sections*: the codec's bytes, and an array of exact values. Each program of
a kernel handles one *tile*, a few thousand neighbouring values of a section. ``launches.py`` makes
the three tables that say where these lie:

    tiles       section, its first value here, the first piece, the piece behind the last
    sections    is it coded, values, byte in the messages, byte in the terms, number, first square
    pieces      field, index in the tensor minus index in the section, start, stop, does it count

A value's *number* is its address in the model divided by its bytes. An exact tensor is a piece of
both sections, and *counts* only in the exact one: from there it is decoded.
"""

from typing import NamedTuple

import triton
import triton.language as tl

from gossip_hvd.allreduce.kernel_codecs import (
    EXACT,
    FIVE_LEVELS,
    FLOAT16,
    depths,
    learned,
    load_floats,
    magnitude,
    places,
    read,
    rounded,
    store_floats,
    units_of,
    unspecialized,
    write,
)
from gossip_hvd.allreduce.parts import Sum
from gossip_hvd.compression import normalized

PEAK, ERROR, NONZERO, DEPTH, SQUARES, NOISE, ERROR_OF_MEAN = (tl.constexpr(c.value) for c in Sum)
COLUMNS, STRIPE = tl.constexpr(len(Sum)), tl.constexpr(normalized.STRIPE)


class Tile(NamedTuple):
    """What a program works on.

    Attributes:
        block, index: of each block and of each value, counted from the tile's start.
        inside: whether the section has that block.
        start, size, total: its first value in the section, its values, and those of the section.
        first_piece, stop_piece: its rows in the table of pieces.
        is_coded, message, terms: see the table of sections.
        number, square: of its first value; the latter is an index of the running mean squares.
    """

    block: tl.tensor
    index: tl.tensor
    inside: tl.tensor
    start: tl.tensor
    size: tl.tensor
    total: tl.tensor
    first_piece: tl.tensor
    stop_piece: tl.tensor
    is_coded: tl.tensor
    message: tl.tensor
    terms: tl.tensor
    number: tl.tensor
    square: tl.tensor


@triton.jit
def _this_tile(tiles, sections, CODEC: tl.constexpr, ROWS: tl.constexpr):
    used: tl.constexpr = 3 if CODEC == FIVE_LEVELS else 4
    column = tl.arange(0, 4)[None, :, None, None]
    column += column // used * used * ROWS  # An unused block lies behind the tile.
    block = tl.arange(0, ROWS)[:, None, None, None] * used + column
    row = tiles + 4 * tl.program_id(0)
    section, start = sections + 6 * tl.load(row), tl.load(row + 1)
    total = tl.load(section + 1).to(tl.int32)
    size = tl.minimum(total - start, used * ROWS * 16)
    return Tile(
        block=block,
        index=block * 16 + places(),
        inside=block * 16 < size,
        start=start,
        size=size,
        total=total,
        first_piece=tl.load(row + 2),
        stop_piece=tl.load(row + 3),
        is_coded=tl.load(section) != 0,
        message=tl.load(section + 2),
        terms=tl.load(section + 3),
        number=tl.load(section + 4) + start,
        square=tl.load(section + 5) + start,
    )


@triton.jit
def _piece(pieces, i, tile):
    """Return a piece's field, the index there of the tile's start, its mask, and if it counts."""
    row = pieces + 5 * i
    start = tl.load(row + 2).to(tl.int32) - tile.start
    stop = tl.minimum(tl.load(row + 3).to(tl.int32) - tile.start, tile.size)
    mask = (tile.index >= start) & (tile.index < stop)
    return tl.load(row), tl.load(row + 1) + tile.start, mask, tl.load(row + 4) != 0


@triton.jit
def _gradients(pieces, addresses, tile, DTYPE: tl.constexpr):
    """Return the tile's gradients, with zeros between tensors."""
    x = tl.zeros(tile.index.shape, tl.float32)
    for i in range(tile.first_piece, tile.stop_piece):
        field, first, mask, _ = _piece(pieces, i, tile)
        address = tl.load(addresses + field) + first * (DTYPE.primitive_bitwidth // 8)
        x = tl.where(mask, load_floats(address, tile.index, mask, DTYPE), x)
    return x


@triton.jit
def _measure(sums, pieces, tile, x, COLUMN: tl.constexpr):
    """Add x to a column of each tensor's row; ``PEAK`` takes the largest magnitude."""
    for i in range(tile.first_piece, tile.stop_piece):
        field, _, mask, _ = _piece(pieces, i, tile)
        cell, own = sums + field * COLUMNS + COLUMN, tl.where(mask, x, 0.0)
        if COLUMN == PEAK:
            tl.atomic_max(cell.to(tl.pointer_type(tl.int32)), tl.max(magnitude(own)), sem="relaxed")
        else:
            tl.atomic_add(cell, tl.sum(own), sem="relaxed")


@triton.jit
def _squares(squares, tile):
    mask = tile.block * 16 < tl.where(tile.is_coded, tile.size, 0)
    return tl.load(squares + tile.square + tile.index, mask, 0).to(tl.int32) & 0xFFFF


@triton.jit
def _send(message, tile, x, units, key, DTYPE: tl.constexpr, CODEC: tl.constexpr):
    """Write the tile's share of a message, and return the error of each value."""
    error = tl.zeros_like(x)
    if CODEC != EXACT and tile.is_coded:
        error = x - rounded(write(message, tile, x, units, key, CODEC), DTYPE)
    else:
        first = message + tile.start * (DTYPE.primitive_bitwidth // 8)
        store_floats(first, tile.index, x, tile.index < tile.size, DTYPE)
    return error


@triton.jit
def _receive(message, tile, units, DTYPE: tl.constexpr, CODEC: tl.constexpr):
    """Return the tile's values in a message, not yet rounded to the gradients' dtype."""
    if CODEC != EXACT and tile.is_coded:
        x = read(message, tile, units, CODEC)
    else:
        first = message + tile.start * (DTYPE.primitive_bitwidth // 8)
        x = load_floats(first, tile.index, tile.index < tile.size, DTYPE)
    return x


@unspecialized
def encode(
    tiles, sections, pieces, addresses, squares, messages, sums, key, measures,
    DTYPE: tl.constexpr, CODEC: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Find the gradients' peaks, and write them to the sections that have a message."""
    tile = _this_tile(tiles, sections, CODEC, ROWS)
    units = None if squares is None else units_of(_squares(squares, tile))
    x = _gradients(pieces, addresses, tile, DTYPE)
    _measure(sums, pieces, tile, x, PEAK)
    if tile.message >= 0:
        error = _send(messages + tile.message, tile, x, units, key, DTYPE, CODEC)
        if CODEC != EXACT and CODEC < FLOAT16 and (measures != 0) & tile.is_coded:
            _measure(sums, pieces, tile, error * error, ERROR)
            _measure(sums, pieces, tile, (magnitude(x) != 0).to(tl.float32), NONZERO)
            _measure(sums, pieces, tile, depths(x, units, CODEC), DEPTH)


@unspecialized
def average(
    tiles, sections, pieces, addresses, squares, messages, sums, key, measures,
    terms, stride: tl.int64, masses, nodes,
    DTYPE: tl.constexpr, CODEC: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Write the messages with the mean of this node's gradients and the other nodes' terms."""
    tile = _this_tile(tiles, sections, CODEC, ROWS)
    units = None if squares is None else units_of(_squares(squares, tile))
    own = _gradients(pieces, addresses, tile, DTYPE)
    total = own.to(tl.float64) * tl.load(masses)
    for j in range(nodes - 1):
        term = _receive(terms + tile.terms + j * stride, tile, units, DTYPE, CODEC)
        total += rounded(term, DTYPE).to(tl.float64) * tl.load(masses + j + 1)
    if nodes & nodes - 1:
        total /= nodes.to(tl.float64)
    else:  # The same bits; most GPUs divide float64 slowly.
        total *= tl.div_rn(1.0, nodes.to(tl.float32)).to(tl.float64)
    mean = rounded(total, DTYPE)
    error = _send(messages + tile.message, tile, mean, units, key, DTYPE, CODEC)
    if CODEC != EXACT and CODEC < FLOAT16 and (measures != 0) & tile.is_coded:
        _measure(sums, pieces, tile, mean * mean, SQUARES)
        _measure(sums, pieces, tile, error * error, ERROR_OF_MEAN)
        noise = (own - mean) * (own - mean)
        for j in range(nodes - 1):
            term = _receive(terms + tile.terms + j * stride, tile, units, DTYPE, CODEC)
            apart = rounded(term, DTYPE) - mean
            noise += apart * apart
        _measure(sums, pieces, tile, noise, NOISE)


@unspecialized
def decode(
    tiles, sections, pieces, addresses, squares, messages, turn, period,
    DTYPE: tl.constexpr, CODEC: tl.constexpr, ROWS: tl.constexpr,
):  # fmt: skip
    """Write the means to the gradients, and update one of ``period`` stripes of the squares."""
    tile = _this_tile(tiles, sections, CODEC, ROWS)
    before = None if squares is None else _squares(squares, tile)
    units = None if squares is None else units_of(before)
    mean = _receive(messages + tile.message, tile, units, DTYPE, CODEC)
    for i in range(tile.first_piece, tile.stop_piece):
        field, first, mask, counts = _piece(pieces, i, tile)
        address = tl.load(addresses + field) + first * (DTYPE.primitive_bitwidth // 8)
        if counts:
            store_floats(address, tile.index, rounded(mean, DTYPE), mask, DTYPE)
    if squares is not None:
        stripe = ((tile.number // STRIPE).to(tl.int32) + turn) % period
        phase = stripe * STRIPE + (tile.number % STRIPE).to(tl.int32)
        if tile.is_coded & ((stripe == 0) | (phase + tile.size > period * STRIPE)):
            mask = tile.inside & ((phase + tile.index) // STRIPE % period == 0)
            tl.store(squares + tile.square + tile.index, learned(before, mean).to(tl.int16), mask)
