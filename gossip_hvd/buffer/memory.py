"""Reads and writes a model's payload slots by address, wherever the tensors lie in memory.

A layout gives every parameter an address, but a parameter keeps the storage that its framework gave
it. So neighbours in the address space may be far apart in memory. A range of addresses either is a
*stretch*, which lies in one piece of memory and is used in place, or it is copied to and from
memory of the caller.

So a parameter may be saved, shared, copied and replaced as without this library. Tensors with gaps
or changed strides are copied and copied back. Under PyTorch every write tells autograd, so that a
misuse ends in PyTorch's own error.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.buffer.layout import ALIGN, Layout

Bytes = NDArray[Any]
"""A contiguous 1-D ``uint8`` view."""


PADDING = np.zeros(ALIGN, np.uint8)


def aligned_bytes(nbytes: int, allocate: Callable[..., Bytes] = np.empty) -> Bytes:
    """Return new memory that TensorFlow can use as a tensor without copying it."""
    raw = allocate(nbytes + ALIGN, np.uint8)
    start = -raw.ctypes.data % ALIGN
    return raw[start : start + nbytes]


class Memory(Protocol):
    """The access to a model's payload slots that an adapter provides."""

    @property
    def slots(self) -> Iterable[str]:
        """The slots that it holds."""

    def stretch(self, slot: str, start: int, stop: int) -> Bytes | None:
        """The bytes of these addresses in place; None if they lie in several pieces."""

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Gather the bytes of these addresses; padding is zero."""

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Scatter bytes to these addresses; padding is left out."""

    def load(self, slots: Iterable[str]) -> None:
        """Find the tensors; copy those that cannot be used in place, as on a GPU."""

    def save(self, slots: Iterable[str]) -> None:
        """Tell the framework that these slots have changed; copy back what ``load`` copied."""


class PlainMemory(dict[str, Bytes]):
    """One flat array for each slot; every range is a stretch, and there are no tensors."""

    @property
    def slots(self) -> Iterable[str]:
        """The slots that it holds."""
        return self.keys()

    def stretch(self, slot: str, start: int, stop: int) -> Bytes:
        """The bytes of these addresses."""
        return self[slot][start:stop]

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Copy from the array."""
        out[...] = self[slot][start:stop]

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Copy into the array."""
        self[slot][start:stop] = values

    def load(self, slots: Iterable[str]) -> None:
        """Nothing to copy."""

    def save(self, slots: Iterable[str]) -> None:
        """Nothing to copy."""


class FieldMemory:
    """One array of bytes for each field and slot, anywhere in memory.

    Args:
        layout: gives the fields their addresses.

    Attributes:
        fields: by slot, the bytes of every field, in the layout's order; filled by subclasses.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.fields: dict[str, list[Bytes]] = {}
        self._parts = lru_cache(1 << 16)(partial(_parts, layout))
        self._float32_places = lru_cache(1 << 16)(partial(_float32_places, layout))

    @property
    def slots(self) -> Iterable[str]:
        """The slots that have been loaded."""
        return self.fields.keys()

    def stretch(self, slot: str, start: int, stop: int) -> Bytes | None:
        """The bytes of these addresses; None unless one field holds them all."""
        parts = self._parts(start, stop)
        if len(parts) != 1 or parts[0].padding is not None:
            return None
        return self.fields[slot][parts[0].field][parts[0].inside]

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Gather the bytes of the fields in this range; padding is zero."""
        fields, pieces = self.fields[slot], [PADDING[:0]]
        for field, inside, _, padding in self._parts(start, stop):
            pieces.append(fields[field][inside])
            if padding is not None:
                pieces.append(padding)
        np.concatenate(pieces, out=out)

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Scatter bytes over the fields in this range."""
        fields = self.fields[slot]
        for field, inside, place, _ in self._parts(start, stop):
            fields[field][inside] = values[place]

    def float32_places(self, slot: str, start: int, stop: int) -> tuple[list[Bytes], bytes] | None:
        """Return the fields in a range of float32, and a ``Place`` of ``floats.h`` for each.

        Returns None if the host does not hold these fields.
        """
        indices, sizes, places = self._float32_places(start, stop)
        fields = [*map(self.fields[slot].__getitem__, indices)]
        return (fields, places) if [*map(len, fields)] == sizes else None


def _float32_places(layout: Layout, start: int, stop: int) -> tuple[list[int], list[int], bytes]:
    indices, places = [], b""
    for i, a, b in layout.pieces(start, stop):
        indices.append(i)
        places += struct.pack("3l", (b - a) // 4, (a - layout.offsets[i]) // 4, (a - start) // 4)
    return indices, [layout.fields[i].nbytes for i in indices], places


class _Part(NamedTuple):
    """What a field has in a range: its bytes ``inside`` are at this ``place``; zeros may follow."""

    field: int
    inside: slice
    place: slice
    padding: Bytes | None


def _parts(layout: Layout, start: int, stop: int) -> list[_Part]:
    """The fields in a range; only those at its ends may be cut."""
    offsets, parts = layout.offsets, []
    first = max(0, bisect_right(offsets, start) - 1)
    for i in range(first, bisect_left(offsets, stop)):
        begin, end = max(start, offsets[i]), min([stop, *offsets[i + 1 : i + 2]])
        filled = max(begin, min(end, offsets[i] + layout.fields[i].nbytes))
        inside = slice(begin - offsets[i], filled - offsets[i])
        padding = PADDING[: end - filled] if end > filled else None
        parts.append(_Part(i, inside, slice(begin - start, filled - start), padding))
    return parts
