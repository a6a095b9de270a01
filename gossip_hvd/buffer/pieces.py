"""Cuts an array of any framework into pieces, so that work on it needs a fixed amount of memory."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

PIECE = 1 << 24
"""The most bytes of an array that a check, a hash or a transfer handles at a time."""

Index = tuple[int | slice, ...]


def pieces_of(shape: Sequence[int], itemsize: int) -> Iterator[Index]:
    """Yield the indices of pieces of at most ``PIECE`` bytes, in the order of the elements.

    Args:
        shape: of the array.
        itemsize: the bytes that the work needs for one element.

    Example:
        >>> [*pieces_of((3, 4), 4)]
        [()]
        >>> [*pieces_of((3, PIECE // 8), 4)]
        [(slice(0, 2, None),), (slice(2, 4, None),)]
    """
    if not shape or math.prod(shape) * itemsize <= PIECE:
        yield ()
        return
    rows = PIECE // (math.prod(shape[1:]) * itemsize)
    if rows:
        for start in range(0, shape[0], rows):
            yield (slice(start, start + rows),)
        return
    for row in range(shape[0]):
        for inner in pieces_of(shape[1:], itemsize):
            yield (row, *inner)
