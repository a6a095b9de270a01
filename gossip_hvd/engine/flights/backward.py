"""Rounds that start during backward: each chunk is sent when its gradients are ready.

Gossip sends a prediction ŷ of the stepped weights y, and the step ends with

    x ← W ŷ + (y − ŷ) .

A right prediction gives the bits of a blocking round, and any other still conserves the mean over
nodes. A chunk that is not predicted is sent after the step, with ŷ = y. The messages are those of a
blocking round, so each rank decides alone what it predicts.

An all-reduce needs no prediction. It only reads the gradients until backward has ended, so one that
raises, or adds to a gradient that was sent, does no harm: then all ranks repeat the round.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Protocol

from gossip_hvd.buffer.device import Stopwatch
from gossip_hvd.buffer.layout import MIN_BUCKET, Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS, Round

BATCH = 1 << 21
"""Bytes of small chunks that are sent together, so that the transport can fuse their messages."""

SPIKE, DECAY = 3.0, 0.9
"""A predicted gradient's norm is at most so many times the largest of the last steps, of which
this part is left after each step."""

MIN_PREDICTED = MIN_BUCKET
"""Bytes of the smallest model that is predicted. A smaller one is a single bucket, which is
complete only when backward ends, so a prediction would hide nothing."""

SHARDED = 2 / 3
"""The part of a sharded model that is predicted, so that its buffers stay below two shards."""


def why_it_blocks(method: Method) -> str:
    """Return why a method's rounds cannot start during backward; empty if they can."""
    needs = method.needs
    stateless = not (needs.hooks or needs.arrays or needs.loss or needs.rate)
    if stateless and needs.replicated and method.standard_mixing:
        return ""
    if stateless and not (needs.late and needs.gossiped):
        return f"method {method.name!r} has no gossip of weights to overlap"
    if stateless and method.linear and needs.writes == (WEIGHTS,):
        return ""
    return f"what method {method.name!r} sends depends on more than the weights"


def is_worth_predicting(layout: Layout) -> bool:
    """Return whether a part of this model can travel while backward computes the rest."""
    return layout.nbytes >= MIN_PREDICTED


def rounded_scale(scale: float) -> float:
    """Round a clipping factor to 9 bits, so that 1 and a loss scale come out exact."""
    fraction, exponent = math.frexp(scale)
    return math.ldexp(round(512 * fraction), exponent - 9)


def gossips_early(method: Method, plan: Round) -> bool:
    """Return whether this round can send predictions, given that its method does not block."""
    return method.overlaps(plan) and [stage.rule for stage in plan.stages] == ["mix"]


class Source(Protocol):
    """Gives the engine what an adapter knows during backward; any thread may call it.

    For an all-reduce it is also an ``allreduce.stages.EarlyGradients``.
    """

    @property
    def intact(self) -> bool:
        """Whether, after backward, the gradients are still those that were reported as ready."""

    def is_averaged(self, field: int) -> bool:
        """Return whether the node's all-reduce of a field that is ready has ended."""

    def accepts(self, field: int) -> bool:
        """Return whether a field that is averaged may be sent now."""

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Write the predicted weights of a chunk; padding is zero."""


class DeviceSource(Source, Protocol):
    """The source of a model on a GPU, where the host runs ahead of the gradients."""

    def packed(self, chunks: Sequence[Chunk]) -> Any:
        """Return a batch's predicted weights, or its gradients, as one flat tensor on the GPU."""

    def wait(self) -> None:
        """Block until the GPU has computed all gradients; then all fields are averaged."""

    def stopwatch(self) -> Stopwatch:
        """Return one that starts when the GPU has the gradients that were reported so far."""


class ReadyChunks:
    """Finds the chunks whose gradients are all ready.

    Args:
        layout: of the model.
        chunks: those that this rank sends.
        source: knows the gradients.
        budget: bytes of the fields that may be sent during backward.
        in_stream: whether a GPU's stream waits for the gradients, so that the host need not.

    Attributes:
        fields: those that are ready and have not been looked at; any thread may add to them.
    """

    def __init__(
        self,
        layout: Layout,
        chunks: Iterable[Chunk],
        source: Source,
        budget: float,
        *,
        in_stream: bool = False,
    ) -> None:
        self.source, self.fields, self._in_stream = source, deque[int](), in_stream
        self._layout, self._budget = layout, budget
        self._chunks_of: dict[int, tuple[Chunk, ...]] = {}
        self._missing: dict[int, int] = {}
        for chunk in chunks:
            pieces = layout.pieces(chunk.start, chunk.stop)
            self._missing[chunk.index] = len(pieces)
            own = (chunk,)  # Most fields lie in one chunk, and share this tuple.
            for field, _, _ in pieces:
                self._chunks_of[field] = self._chunks_of.get(field, ()) + own

    def batches(self, nbytes: float) -> Iterator[list[Chunk]]:
        """Yield the chunks that have become complete, about ``nbytes`` at a time."""
        batch: list[Chunk] = []
        room = nbytes
        while self.fields and (self._in_stream or self.source.is_averaged(self.fields[0])):
            field = self.fields.popleft()
            chunks = self._chunks_of.pop(field, None)
            if not (chunks and self.source.accepts(field)):
                continue
            if self._budget < math.inf:
                self._budget -= self._layout.fields[field].nbytes
            for chunk in chunks if self._budget >= 0 else ():
                self._missing[chunk.index] -= 1
                if self._missing[chunk.index]:
                    continue
                batch.append(chunk)
                if (room := room - chunk.nbytes) <= 0:
                    yield batch
                    batch, room = [], nbytes
        if batch:
            yield batch
