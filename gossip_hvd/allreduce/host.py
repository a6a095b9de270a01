"""The three stages of the all-reduce for one part, on the CPU.

    encode     message ← Q(g)
    average    message ← Q((g + Σⱼ termⱼ) / n) ,  summed in float64
    decode     g ← the values of a message

A ``FusedCodec`` makes each stage one C loop over float32 tensors where they lie. Other codecs,
other dtypes and weighted means work on arrays of one part, with the same results.
"""

from __future__ import annotations

import ctypes
import struct
from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np

from gossip_hvd.allreduce.parts import Part, Piece, Sum
from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.compiled import library
from gossip_hvd.buffer.memory import Bytes, Memory
from gossip_hvd.buffer.mixing import Array, Scattered, dtype_of
from gossip_hvd.compression.codec import FusedCodec, Side
from gossip_hvd.compression.normalized import Normalized, depths
from gossip_hvd.methods.plan import GRADIENTS


def find_peaks(part: Part, gradients: Memory, sums: Array) -> None:
    """Raise each tensor's ``Sum.PEAK``; ``encode`` then finds the values in the cache."""
    dtype = dtype_of(part.chunk.dtype)
    loop, peaks = peak_loop(dtype.itemsize), []
    for piece in part.pieces:
        data = _read(gradients, *_addresses(part, piece))
        peaks.append(loop(piece.size, mixing.pointer(data)))
    found = np.array(peaks, f"u{dtype.itemsize}").view(dtype).astype(np.float64)
    fields = [piece.field for piece in part.pieces]
    sums[fields, Sum.PEAK] = np.maximum(sums[fields, Sum.PEAK], found)


def encode(part: Part, gradients: Memory, side: Side, out: Bytes) -> None:
    """Write the message with this node's gradients."""
    if is_exact(part):
        gradients.read(GRADIENTS, part.chunk.start, part.chunk.stop, out)
    elif fused := _fused(part, gradients):
        fused[0].encode_mean(fused[1], (), out[: part.coded_bytes], side)
    else:
        part.codec.encode(values_of(part, gradients), out[: part.coded_bytes], side)
    _write_exact_pieces(part, gradients, out)


def average(
    term: Part,
    mean: Part,
    gradients: Memory,
    received: Sequence[Bytes],
    masses: Sequence[float],
    side: Side,
    out: Bytes,
) -> None:
    """Write the message with the mean of this node's gradients and those of the others.

    Args:
        term: the form of the received messages.
        mean: the form of the one to write.
        gradients: this node's.
        received: a message of each other node.
        masses: a factor for this node and for each other one; empty if all count equally.
        side: see ``Side``.
        out: may be the memory of a term if the mean is exact.
    """
    coded = out[: mean.coded_bytes]
    with np.errstate(invalid="ignore"):
        if term.codec == mean.codec and not masses and (fused := _fused(mean, gradients)):
            sections = [message[: term.coded_bytes] for message in received]
            fused[0].encode_mean(fused[1], sections, coded, side)
        else:
            terms = [values_of(term, gradients), *(_decoded(term, one, side) for one in received)]
            result = out.view(terms[0].dtype) if is_exact(mean) else np.empty_like(terms[0])
            mixing.mean(terms, result, masses)
            if not is_exact(mean):
                mean.codec.encode(result, coded, side)
        if mean.nbytes > mean.coded_bytes:
            _write_exact_pieces(mean, gradients, out)
            own, others = _exact_section(mean, out), [_exact_section(term, m) for m in received]
            mixing.mean([own, *others], own, masses)


def decode(part: Part, gradients: Memory, message: Bytes, side: Side) -> None:
    """Replace the gradients by the values of a message."""
    start, stop = part.chunk.start, part.chunk.stop
    if fused := _fused(part, gradients):
        fused[0].decode_into(message[: part.coded_bytes], fused[1], side)
    else:  # NumPy copies no array onto itself, as when a mean was received in place.
        gradients.write(GRADIENTS, start, stop, _decoded(part, message, side).view(np.uint8))
    for piece in part.pieces if part.nbytes > part.coded_bytes else ():
        if piece.exact_at >= 0:
            start, stop = _addresses(part, piece)
            gradients.write(GRADIENTS, start, stop, message[piece.exact_at :][: stop - start])


def learn(part: Part, message: Bytes, side: Side, period: int) -> None:
    """Update the running RMS in ``side`` by a mean, if the codec has one."""
    if isinstance(part.codec, Normalized):
        part.codec.learn(message[: part.coded_bytes], side, period)


def measure_term(part: Part, gradients: Memory, message: Bytes, side: Side, sums: Array) -> None:
    """Add to the sender's columns of ``Sum``, for a quantized message of ``encode``."""
    with np.errstate(invalid="ignore", over="ignore"):
        own = values_of(part, gradients).astype(np.float32, copy=False)
        _add_squares(part, own - _floats(part, message, side), sums[:, Sum.ERROR])
    running = side.squares if isinstance(part.codec, Normalized) else None
    for field, _, size, at, _ in part.pieces:
        squares = None if running is None else running[at:]
        sums[field, [Sum.NONZERO, Sum.DEPTH]] += depths(own[at : at + size], squares, part.codec)


def measure_mean(
    term: Part,
    mean: Part,
    gradients: Memory,
    received: Sequence[Bytes],
    masses: Sequence[float],
    side: Side,
    message: Bytes,
    sums: Array,
) -> None:
    """Add to the owner's columns of ``Sum``, for a quantized message of ``average``."""
    terms = [values_of(term, gradients), *(_decoded(term, one, side) for one in received)]
    with np.errstate(invalid="ignore", over="ignore"):
        mixing.mean(terms, result := np.empty_like(terms[0]), masses)
        _add_squares(mean, result := result.astype(np.float32, copy=False), sums[:, Sum.SQUARES])
        _add_squares(mean, result - _floats(mean, message, side), sums[:, Sum.ERROR_OF_MEAN])
        for one in terms:
            _add_squares(term, one.astype(np.float32, copy=False) - result, sums[:, Sum.NOISE])


def is_exact(part: Part) -> bool:
    """Return whether a message has the bytes that the part has in memory."""
    return not part.is_quantized and part.codec.dtype == dtype_of(part.chunk.dtype)


def values_of(part: Part, gradients: Memory) -> Array:
    """Return the part's gradients, to be read: a copy if they lie in several pieces of memory."""
    return _read(gradients, part.chunk.start, part.chunk.stop).view(dtype_of(part.chunk.dtype))


def _read(gradients: Memory, start: int, stop: int) -> Bytes:
    if (data := gradients.stretch(GRADIENTS, start, stop)) is None:
        gradients.read(GRADIENTS, start, stop, data := np.empty(stop - start, np.uint8))
    return data


def _addresses(part: Part, piece: Piece) -> tuple[int, int]:
    width = part.chunk.nbytes // part.size
    start = part.chunk.start + piece.at * width
    return start, start + piece.size * width


def _fused(part: Part, gradients: Memory) -> tuple[FusedCodec, Scattered] | None:
    """Return the codec and the tensors, if the codec's C loops can use them in place."""
    if not (isinstance(part.codec, FusedCodec) and part.chunk.dtype == "float32"):
        return None
    tensors, places = list[Bytes](), list[int]()
    for piece in part.pieces:
        if (tensor := gradients.stretch(GRADIENTS, *_addresses(part, piece))) is None:
            return None
        tensors.append(tensor)
        places += piece.size, 0, piece.at
    found = mixing.scattered(tensors, struct.pack(f"{len(places)}l", *places))
    return None if found is None else (part.codec, found)


def _decoded(part: Part, message: Bytes, side: Side) -> Array:
    """Return the values of the codec's section, in the gradients' dtype."""
    with np.errstate(over="ignore"):  # What overflows does so on all nodes.
        values = part.codec.decode(message[: part.coded_bytes], side)
        return values.astype(dtype_of(part.chunk.dtype), copy=False)


def _floats(part: Part, message: Bytes, side: Side) -> Array:
    return _decoded(part, message, side).astype(np.float32, copy=False)


def _write_exact_pieces(part: Part, gradients: Memory, out: Bytes) -> None:
    for piece in part.pieces if part.nbytes > part.coded_bytes else ():
        if piece.exact_at >= 0:
            start, stop = _addresses(part, piece)
            out[piece.exact_at : piece.exact_at + stop - start] = _read(gradients, start, stop)


def _exact_section(part: Part, message: Bytes) -> Array:
    start = part.coded_bytes + -part.coded_bytes % 16
    return message[start : part.nbytes].view(dtype_of(part.chunk.dtype))


def _add_squares(part: Part, values: Array, column: Array) -> None:
    for piece in part.pieces:
        own = values[piece.at : piece.at + piece.size]
        column[piece.field] += np.einsum("i,i", own, own)


@cache
def peak_loop(width: int) -> Any:
    """Return the function of ``peaks.c`` for floats of so many bytes."""
    loop = getattr(library(), f"gossip_peak_{8 * width}")
    loop.argtypes, loop.restype = [ctypes.c_long, ctypes.c_void_p], ctypes.c_int64
    return loop
