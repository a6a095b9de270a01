"""Keeps the running RMS of the mean gradient, by which a normalized all-reduce divides each value.

It is a function of the means that all ranks have decoded (``compression/normalized.py``), so it is
equal on all of them. It takes two bytes for each weight, on the GPU if that runs the kernels. A
rank saves only its shard, and after a load the ranks of a node complete each other's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple
from zlib import crc32

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout, Span
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec, Side
from gossip_hvd.compression.normalized import OCTAVE, Normalized

FIRST_ROUNDS, PERIOD = 16, 4
"""So many rounds update all values; each later one updates one in ``PERIOD``."""


class SavedRms(NamedTuple):
    """A copy of one rank's running RMS.

    Attributes:
        rounds: from which it has learnt.
        spans: the start and the stop of each range of values that the rank carries.
        squares: of these ranges, end to end.
    """

    rounds: int
    spans: list[list[int]]
    squares: Bytes


class RunningRms:
    """The running mean squares of one model; they take no memory until a codec needs them.

    Args:
        layout: of the model.
        shard: the addresses that this rank saves.

    Attributes:
        rounds: from which it has learnt.
        origin: a checksum of the values from which it has begun. Ranks that have the same one, and
            equally many ``rounds``, have the same values.
        on_device: returns a copy of the values while a GPU keeps them; otherwise None.
    """

    def __init__(self, layout: Layout, shard: Sequence[Span]) -> None:
        self._layout, self._shard = layout, shard
        self.forget()

    def forget(self) -> None:
        """Begin again without any history; all ranks must call."""
        self._squares: Array | None = None
        self.on_device: Callable[[], Array] | None = None
        self.rounds = self.origin = 0

    @property
    def has_history(self) -> bool:
        """Whether it has learnt from some round."""
        return self.rounds > 0

    @property
    def period(self) -> int:
        """The next round updates one in so many values."""
        return 1 if self.rounds < FIRST_ROUNDS else PERIOD

    def side(self, codec: Codec, chunk: Chunk, key: int = 0) -> Side:
        """Return what the codec of a mean must know of a chunk."""
        if not isinstance(codec, Normalized):
            return Side(key, chunk.start)
        return Side(key, chunk.start, squares=self.of(chunk.start, chunk.stop))

    def move_to_device(self, download: Callable[[], Array]) -> None:
        """Let a GPU keep the values, of which it has a copy, until the host needs them."""
        self._squares, self.on_device = None, download

    def move_to_host(self) -> None:
        """Take the values back from a GPU, if one keeps them."""
        if self.on_device is not None:
            self._squares, self.on_device = self.on_device(), None

    def note_new_values(self) -> None:
        """Compute ``origin``, after values were written that no round has learnt."""
        self.origin = crc32(self.squares.data)

    # Checkpoints ---------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """The number of the model's values, with padding."""
        return self._first_indices[-1]

    def saved(self) -> SavedRms | None:
        """Return a copy; None if it has no history."""
        if not self.has_history:
            return None
        spans = [[self.index(span.start), self.index(span.stop)] for span in self._shard]
        whole = self.on_device() if self.on_device else self.squares
        squares = np.concatenate([whole[start:stop] for start, stop in spans])
        return SavedRms(self.rounds, spans, squares.view(np.uint8))

    def restore(self, saved: SavedRms | None) -> None:
        """Go on from a copy, which may be another rank's; values that it lacks begin again."""
        self.forget()
        if saved is None:
            return
        self.rounds, squares = saved.rounds, saved.squares.view(np.uint16)
        for start, stop in saved.spans:
            self.squares[start:stop], squares = squares[: stop - start], squares[stop - start :]
        self.note_new_values()

    # Other nodes ---------------------------------------------------------------------------------

    def logarithms(self) -> Bytes:
        """Return the shard's squares in octaves, laid out as the weights, for a mean over nodes."""
        memory = np.zeros(self._layout.nbytes, np.uint8)
        for start, stop, dtype in self._own_ranges():
            memory[start:stop].view(dtype_of(dtype))[...] = self.of(start, stop) / np.float32(
                OCTAVE
            )
        return memory

    def take_logarithms(self, memory: Bytes) -> None:
        """Go on from the mean of all nodes' ``logarithms``."""
        self.forget()
        self.rounds = 1
        for start, stop, dtype in self._layout.grains:
            octaves = memory[start:stop].view(dtype_of(dtype)).astype(np.float32)
            self.of(start, stop)[...] = octaves * OCTAVE
        self.note_new_values()

    def _own_ranges(self) -> Iterator[tuple[int, int, str]]:
        for start, stop, dtype in self._layout.grains:
            for span in self._shard:
                if max(start, span.start) < min(stop, span.stop):
                    yield max(start, span.start), min(stop, span.stop), dtype

    # Addresses -----------------------------------------------------------------------------------

    @property
    def squares(self) -> Array:
        """All values, on the host."""
        self.move_to_host()
        if self._squares is None:
            self._squares = np.zeros(self.size, np.uint16)
        return self._squares

    def of(self, start: int, stop: int) -> Array:
        """Return the values for these addresses of the model, on the host."""
        return self.squares[self.index(start) : self.index(stop)]

    @cached_property
    def _first_indices(self) -> list[int]:
        """The number of values before each of the layout's grains, and that of all."""
        grains = self._layout.grains
        return [
            *accumulate(((b - a) // dtype_of(kind).itemsize for a, b, kind in grains), initial=0)
        ]

    def index(self, address: int) -> int:
        """Return the index of the value for an address of the model."""
        grain = bisect_right(self._layout.grains, address, key=lambda grain: grain[0]) - 1
        start, _, dtype = self._layout.grains[grain]
        return self._first_indices[grain] + (address - start) // dtype_of(dtype).itemsize
