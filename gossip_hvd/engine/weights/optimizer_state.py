"""Gives the optimizers of all nodes one state, before they go on with all-reduce.

As in a merging restore, what an optimizer keeps for each weight, such as a momentum, becomes its
mean over the nodes. A single number, such as a count of steps or a loss scale, becomes the largest
of any rank. If only some nodes have a state for a parameter, all begin that one anew.
States that are equal already are neither sent nor changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol
from zlib import crc32

import numpy as np

from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.rounds import RoundRunner
from gossip_hvd.engine.vote import largest_everywhere
from gossip_hvd.engine.weights.equal_replicas import largest_and_spread
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS

PURPOSE = "merge the states of their optimizers"

Entries = dict[str, Array]
"""The state of one parameter, or a group of settings: copies in float32 or float64, by name. An
array without dimensions is a single number."""


class OptimizerState(Protocol):
    """An adapter's access to the state of its optimizer."""

    def why_no_merge(self) -> str:
        """Return why a mean over nodes would be no valid state; empty if it would."""

    def read(self) -> list[Entries]:
        """Return equally many groups of entries on all ranks."""

    def write(self, groups: Sequence[Entries | None]) -> None:
        """Take these values; None stands for a parameter whose state is to be deleted."""


class StateMerge:
    """One merge of an optimizer's state on one rank, whose engine is drained."""

    def __init__(self, rounds: RoundRunner, state: OptimizerState) -> None:
        self._rounds, self._state = rounds, state
        self._merged: list[Entries | None] | None = None

    def between_nodes(self) -> Steps:
        """Merge copies of the entries; a fault-tolerant job repeats this if a node is lost."""
        rounds, groups = self._rounds, self._state.read()
        _, spread = yield from largest_and_spread(rounds, [], [_checksum_of_values(groups)])
        self._merged = None
        if not spread.any():
            return
        mine = np.array([*map(_checksum_of_names, groups)], np.float64)
        votes = yield from largest_everywhere(rounds.ctx, rounds.sequence, [*mine, *-mine], PURPOSE)
        highest, negated_lowest = np.split(np.array(votes), 2)
        are_alike = highest == -negated_lowest
        found = [one if is_alike else None for one, is_alike in zip(groups, are_alike, strict=True)]
        arrays = [one[name] for one in found if one for name in sorted(one)]
        yield from _take_largest(rounds, [one for one in arrays if not one.ndim])
        for dtype in sorted({one.dtype.name for one in arrays if one.ndim}):
            of_dtype = [one for one in arrays if one.ndim and one.dtype == dtype]
            yield from _take_mean(rounds, of_dtype)
        self._merged = found

    def within_rank(self) -> Steps:
        """Give the optimizer the merged entries, once all nodes have them."""
        if self._merged is not None:
            self._state.write(self._merged)
        yield from ()


def _checksum_of_values(groups: Sequence[Entries]) -> int:
    checksum = 0
    for entries in groups:
        checksum = crc32(repr(sorted(entries)).encode(), checksum)
        for name in sorted(entries):
            checksum = crc32(np.ascontiguousarray(entries[name]).data, checksum)
    return checksum


def _checksum_of_names(entries: Entries) -> int:
    """Sizes are left out, since the ranks of a node may hold shards of different lengths."""
    kinds = [(name, entries[name].dtype.name, entries[name].ndim > 0) for name in sorted(entries)]
    return crc32(repr(kinds).encode())


def _take_largest(rounds: RoundRunner, numbers: Sequence[Array]) -> Steps:
    mine = [0.0, *map(float, numbers)]  # A vote needs at least one number.
    _, *largest = yield from largest_everywhere(rounds.ctx, rounds.sequence, mine, PURPOSE)
    for number, value in zip(numbers, largest, strict=True):
        number[...] = value


def _take_mean(rounds: RoundRunner, arrays: Sequence[Array]) -> Steps:
    dtype, sizes = arrays[0].dtype, [one.size for one in arrays]
    field = Field("state", dtype.name, max(1, sum(sizes)), dtype.itemsize)
    layout = Layout.blocks([field])
    memory = PlainMemory({WEIGHTS: np.zeros(layout.nbytes, np.uint8)})
    vector = memory[WEIGHTS].view(dtype)[: sum(sizes)]
    np.concatenate([one.ravel() for one in arrays], out=vector)
    ctx = replace(rounds.ctx, layout=layout, memory=memory, wire_dtype=None, striped=False)
    yield from rounds.mean_of(ctx, WEIGHTS, Method())
    for one, mean in zip(arrays, np.split(vector, np.cumsum(sizes)[:-1]), strict=True):
        one[...] = mean.reshape(one.shape)
