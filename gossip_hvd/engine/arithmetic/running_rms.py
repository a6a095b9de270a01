"""Keeps the running RMS of the mean gradient, by which a normalized all-reduce divides each value.

It is a function of the means that all nodes have received (``compression/normalized.py``), so it is
equal on all of them. It changes only when a round is complete, since one that has begun during
backward may still be discarded. It takes two bytes for each weight of a rank's shard.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout, Span
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.compression.codec import Codec, Side, key_of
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
        shard: the addresses that this rank carries.
    """

    def __init__(self, layout: Layout, shard: Sequence[Span]) -> None:
        self._layout, self._shard = layout, shard
        self.forget()

    def forget(self) -> None:
        """Begin again without any history; all ranks must call."""
        self._squares: Array | None = None
        self._rounds = 0

    @property
    def has_history(self) -> bool:
        """Whether it has learnt from some round."""
        return self._rounds > 0

    def side(self, codec: Codec, chunk: Chunk, key: int = 0) -> Side:
        """Return what the codec of a mean must know of a chunk."""
        if not isinstance(codec, Normalized):
            return Side(key, chunk.start)
        return Side(key, chunk.start, squares=self._of(chunk.start, chunk.stop))

    def learn(
        self, means: Iterable[tuple[Normalized, Chunk, Bytes]], seed: int, number: int
    ) -> None:
        """Update it by the messages with the mean of a round, one for each chunk of the shard."""
        period, key = 1 if self._rounds < FIRST_ROUNDS else PERIOD, key_of(seed, number, 0)
        for codec, chunk, message in means:
            codec.learn(message, self.side(codec, chunk, key), period)
        self._rounds += 1

    # Checkpoints ---------------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """The number of the model's values, with padding."""
        return self._first_indices[-1]

    def saved(self) -> SavedRms | None:
        """Return a copy; None if it has no history."""
        if not self.has_history:
            return None
        spans = [[self._index(span.start), self._index(span.stop)] for span in self._shard]
        squares = np.concatenate([self._of(span.start, span.stop) for span in self._shard])
        return SavedRms(self._rounds, spans, squares.view(np.uint8))

    def restore(self, saved: SavedRms | None) -> None:
        """Go on from a copy, which may be another rank's; values that it lacks begin again."""
        self.forget()
        if saved is None:
            return
        self._rounds, squares = saved.rounds, saved.squares.view(np.uint16)
        for start, stop in saved.spans:
            self._whole[start:stop], squares = squares[: stop - start], squares[stop - start :]

    # Other nodes ---------------------------------------------------------------------------------

    def logarithms(self) -> Bytes:
        """Return the shard's squares in octaves, laid out as the weights, for a mean over nodes."""
        memory = np.zeros(self._layout.nbytes, np.uint8)
        for start, stop, dtype in self._own_ranges():
            memory[start:stop].view(dtype_of(dtype))[...] = self._of(start, stop) / np.float32(
                OCTAVE
            )
        return memory

    def take_logarithms(self, memory: Bytes) -> None:
        """Go on from the mean of all nodes' ``logarithms``."""
        self.forget()
        self._rounds = 1
        for start, stop, dtype in self._own_ranges():
            octaves = memory[start:stop].view(dtype_of(dtype)).astype(np.float32)
            self._of(start, stop)[...] = octaves * OCTAVE

    def _own_ranges(self) -> Iterator[tuple[int, int, str]]:
        for start, stop, dtype in self._layout.grains:
            for span in self._shard:
                if max(start, span.start) < min(stop, span.stop):
                    yield max(start, span.start), min(stop, span.stop), dtype

    # Addresses -----------------------------------------------------------------------------------

    @property
    def _whole(self) -> Array:
        if self._squares is None:  # The pages of other ranks' shards are never touched.
            self._squares = np.zeros(self.size, np.uint16)
        return self._squares

    def _of(self, start: int, stop: int) -> Array:
        return self._whole[self._index(start) : self._index(stop)]

    @cached_property
    def _first_indices(self) -> list[int]:
        """The number of values before each of the layout's grains, and that of all."""
        grains = self._layout.grains
        return [
            *accumulate(((b - a) // dtype_of(kind).itemsize for a, b, kind in grains), initial=0)
        ]

    def _index(self, address: int) -> int:
        grain = bisect_right(self._layout.grains, address, key=lambda grain: grain[0]) - 1
        start, _, dtype = self._layout.grains[grain]
        return self._first_indices[grain] + (address - start) // dtype_of(dtype).itemsize
