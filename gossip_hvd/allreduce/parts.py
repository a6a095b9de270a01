"""Describes a *part*: the range of a model's gradients that one node averages, as one message.

A quantized message has the codec's bytes for all values of the part. Behind them, from a multiple
of 16 bytes on, it has the values of some tensors once more, as they lie in memory: of vectors, of
small tensors, and of those that the codec would harm. These take the place of the decoded ones, so
such tensors are averaged exactly.
"""

from __future__ import annotations

import math
from collections.abc import Container
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from gossip_hvd.buffer.layout import Chunk, Field, Layout
from gossip_hvd.buffer.mixing import dtype_of
from gossip_hvd.compression.codec import Codec, Plain

SMALL_TENSOR, LONGEST_VECTOR = 1 << 8, 1 << 16
"""The most values of any tensor, and of a vector, that is never quantized."""


class Sum(IntEnum):
    """The columns of a table with one row for each tensor, which the passes of a round fill.

    All but the first describe the codec's section, also for a tensor that travels exactly.

    Attributes:
        PEAK: the largest magnitude among this rank's values; NaN if one of them is.
        ERROR: Σ (x − Q(x))² over the values x that this rank has sent.
        NONZERO: how many of these are not zero.
        DEPTH: the sum of their depths, as ``error_check.py`` defines them.
        SQUARES: Σ mean² in the parts that this rank has averaged.
        NOISE: Σⱼ Σ (xⱼ − mean)² over all nodes j, in the same parts.
        ERROR_OF_MEAN: Σ (mean − Q(mean))² in the same parts.
    """

    PEAK = 0
    ERROR = 1
    NONZERO = 2
    DEPTH = 3
    SQUARES = 4
    NOISE = 5
    ERROR_OF_MEAN = 6


class Piece(NamedTuple):
    """The values that one tensor has in a part.

    Attributes:
        field: the tensor's index in the layout.
        first: the index of the first value in the tensor.
        size: the number of values.
        at: the index of the first value in the part.
        exact_at: the byte of the message at which they lie unquantized; -1 if they do not.
    """

    field: int
    first: int
    size: int
    at: int
    exact_at: int = -1


@dataclass(frozen=True, eq=False)
class Part:
    """A range of gradients of one dtype, and the form of its messages.

    Attributes:
        chunk: its addresses. Its ``unit`` is the node that averages it.
        codec: ``Plain`` if a message is an array of the values.
        size: the number of values, with the zeros that fill the gaps between tensors.
        pieces: in the order of their addresses.
        coded_bytes: of the codec's section of a message.
        nbytes: of a message.
    """

    chunk: Chunk
    codec: Codec
    size: int
    pieces: tuple[Piece, ...]
    coded_bytes: int
    nbytes: int

    @classmethod
    def of(
        cls, layout: Layout, chunk: Chunk, codec: Codec | None, harmed: Container[int] = ()
    ) -> Part:
        """Return the part with these addresses; it is exact without a codec, as ``harmed`` are."""
        width, ranges = dtype_of(chunk.dtype).itemsize, layout.pieces(chunk.start, chunk.stop)
        is_exact = [travels_exactly(layout.fields[field]) for field, _, _ in ranges]
        if codec is None or (codec.dtype is None and all(is_exact)):
            codec = Plain(chunk.dtype)
        codec, size = codec.fitted([chunk], layout), chunk.nbytes // width
        nbytes = coded_bytes = codec.nbytes(size)
        pieces = []
        for (field, start, stop), exact in zip(ranges, is_exact, strict=True):
            first, at = start - layout.offsets[field], start - chunk.start
            piece = Piece(field, first // width, (stop - start) // width, at // width)
            if (exact or field in harmed) and codec.dtype is None:
                piece = piece._replace(exact_at=nbytes + -nbytes % 16)
                nbytes = piece.exact_at + stop - start
            pieces.append(piece)
        return cls(chunk, codec, size, tuple(pieces), coded_bytes, nbytes)

    @property
    def is_quantized(self) -> bool:
        """Whether a message is no plain array of the values."""
        return self.codec.dtype is None


def travels_exactly(field: Field) -> bool:
    """Return whether a tensor is never quantized.

    Biases, gains and a few coefficients would save little, and their values often differ in size.
    A field without a shape is a scalar, or a flat array that stands for many tensors.
    """
    if not field.shape:
        return field.size == 1
    size = math.prod(field.shape)
    return size <= (LONGEST_VECTOR if size in field.shape else SMALL_TENSOR)
