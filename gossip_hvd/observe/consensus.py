"""Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²), estimated from a sample of the weights while training goes on.

Every node sends the same few thousand weights to the first node and does not wait. Its first rank,
usually rank 0, computes

    Ξ² ≈ Σₛ (Nₛ/mₛ) (1/n) Σᵢ ‖yᵢₛ − ȳₛ‖²

where yᵢₛ are the mₛ weights drawn from the Nₛ weights of segment s on node i. The places are drawn
anew each time, as a function of step and segment, so the estimate of Ξ² has no bias. The exact
value is ``optimizer.gossip.consensus_distance()``, which all ranks must call.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import deque
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import ALIGN, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.buffer.mixing import Array, dtype_of, minus
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.seeded_random import uniform_integers
from gossip_hvd.transport import PAUSE, Wire

PIECES = 256
"""Pieces of ``ALIGN`` bytes that one sample has, over all segments, or one for each segment."""

TAGS = 64
"""Tags of one model; so many samples may be under way, less one. Those of one tag stay in order."""


@dataclass(frozen=True)
class Estimate:
    """Ξ after one step.

    Attributes:
        number: of the step.
        distance: Ξ over the whole model.
        segments: Ξ over each segment, by its name.
    """

    number: int
    distance: float
    segments: dict[str, float]


@dataclass(slots=True)
class _Sample:
    """The weights of all nodes after one step, on their way to rank 0.

    Attributes:
        number: of the step.
        parts: for each segment, how many of its weights were drawn, and one in how many.
        values: shape (nodes, weights) on the first rank; elsewhere (1, weights).
        handles: of messages that are not complete.
    """

    number: int
    parts: list[tuple[int, float]]
    values: Array
    handles: list[Any] = field(default_factory=list)


_lost: list[_Sample] = []
"""Samples that nobody waits for any more, and to whose memory MPI may still write."""


class WeightSamples:
    """One model's samples on one rank; only the first rank of a node sends.

    Args:
        wire: nobody else uses its tags from ``tag`` to ``tag + TAGS - 1``.
        ctx: this rank's.
        tag: equal on all ranks.
    """

    def __init__(self, wire: Wire, ctx: RankContext, tag: int) -> None:
        self._wire, self._ctx, self._tag = wire, ctx, tag
        self._first = ctx.cluster.nodes[0][0]
        self._under_way: deque[_Sample] = deque()

    @property
    def is_under_way(self) -> bool:
        """Whether some sample is not complete."""
        return bool(self._under_way)

    def take(self, number: int) -> None:
        """Sample this node's weights after this step, as all nodes do."""
        ctx, nodes = self._ctx, self._ctx.cluster.nodes
        if ctx.index:
            return
        tag = self._tag + number % TAGS
        own, parts = drawn(ctx.layout, ctx.values.memory, number)
        collects = ctx.rank == self._first
        values = np.empty((len(nodes) if collects else 1, own.size), np.float32)
        values[0] = own
        sample = _Sample(number, parts, values)
        if collects:
            sample.handles = [
                self._wire.receive(ranks[0], tag, row.view(np.uint8))
                for ranks, row in zip(nodes[1:], values[1:], strict=True)
            ]
        else:
            sample.handles = [self._wire.send(self._first, tag, values[0].view(np.uint8))]
        self._under_way.append(sample)
        if len(self._under_way) == TAGS:  # Some node has never taken the oldest.
            _lost.append(self._under_way.popleft())

    def poll(self, timeout: float = 0.0) -> list[Estimate]:
        """The new estimates, the oldest first; waits at most so many seconds for other nodes."""
        found, until = self._complete(), time.monotonic() + timeout
        while self._under_way and time.monotonic() < until:
            time.sleep(PAUSE)
            found += self._complete()
        return found

    def abandon(self) -> None:
        """Wait no more for the samples that are under way."""
        _lost.extend(self._under_way)

    def _complete(self) -> list[Estimate]:
        found = []
        while self._under_way:
            sample = self._under_way[0]
            for place in sorted(self._wire.test(sample.handles), reverse=True):
                del sample.handles[place]
            if sample.handles:
                break
            self._under_way.popleft()
            if self._ctx.rank == self._first:
                found.append(self._estimate(sample))
        return found

    def _estimate(self, sample: _Sample) -> Estimate:
        values = sample.values.astype(np.float64)
        spread = np.square(minus(values, values.mean(axis=0), np.float64)).mean(axis=0)
        squares, start = {}, 0
        for segment, (size, one_in) in zip(self._ctx.layout.segments, sample.parts, strict=True):
            squares[segment.name] = one_in * float(spread[start : start + size].sum())
            start += size
        segments = {name: square**0.5 for name, square in squares.items()}
        return Estimate(sample.number, sum(squares.values()) ** 0.5, segments)


def drawn(layout: Layout, memory: Memory, number: int) -> tuple[Array, list[tuple[int, float]]]:
    """Weights from every segment, drawn by the number of the step; all of a small segment.

    Returns:
        The weights, shape (weights,), float32; for each segment, how many of them are its own, and
        one in how many was drawn.
    """
    values: list[Array] = []
    parts: list[tuple[int, float]] = []
    most = max(1, PIECES // len(layout.segments))
    starts = [start for start, _, _ in layout.grains]
    for index, segment in enumerate(layout.segments):
        pieces = segment.nbytes // ALIGN
        places = range(pieces)
        if pieces > most:
            places = uniform_integers(pieces, 0, number, [index], most)[0].tolist()
        size = 0
        for place in places:
            start = segment.start + place * ALIGN
            piece = np.empty(ALIGN, np.uint8)
            memory.read(WEIGHTS, start, start + ALIGN, piece)
            dtype = layout.grains[bisect_right(starts, start) - 1][2]
            values.append(piece.view(dtype_of(dtype)).astype(np.float32))
            size += values[-1].size
        parts.append((size, max(1.0, pieces / most)))
    return np.concatenate(values), parts
