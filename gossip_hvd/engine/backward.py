"""Rounds that start during backward: each chunk is sent when its gradients are ready.

Gossip sends a prediction ŷ of the stepped weights y, and the step ends with

    x ← W ŷ + (y − ŷ) .

A right prediction gives the bits of a blocking round, and any other still conserves the mean over
nodes. A chunk that is not predicted is sent after the step, with ŷ = y. The messages are those of a
blocking round, so each rank decides alone what it predicts.

An all-reduce needs no prediction. It averages a copy of the gradients, so a backward that raises,
or adds to a gradient that was sent, does no harm: then all ranks repeat the round after backward.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Protocol

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.flight import Flight
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS, Round
from gossip_hvd.transport import Wire

BATCH = 1 << 21
"""Bytes of small chunks that are sent together, so that the transport can fuse their messages."""

SPIKE, DECAY = 3.0, 0.9
"""A predicted gradient's norm is at most so many times the largest of the last steps, of which
this part is left after each step."""

SHARDED = 2 / 3
"""The part of a sharded model that is predicted, so that its buffers stay below two shards."""

_unfinished: dict[int, Wire] = {}
"""The wires of early rounds. One whose optimizer is deleted before the step keeps receives posted,
so it must stay alive, or the next optimizer would be given its communicator."""


def why_it_blocks(method: Method) -> str:
    """Why a method's rounds cannot start during backward; empty if they can."""
    needs = method.needs
    stateless = not (needs.hooks or needs.arrays or needs.loss or needs.rate)
    if stateless and needs.replicated and method.standard_mixing:
        return ""
    if stateless and not (needs.late and needs.gossiped):
        return f"method {method.name!r} has no gossip of weights to overlap"
    if stateless and method.linear and needs.writes == (WEIGHTS,):
        return ""
    return f"what method {method.name!r} sends depends on more than the weights"


def rounded_scale(scale: float) -> float:
    """A clipping factor in 9 bits, so that 1 and a loss scale are exact in spite of rounding."""
    fraction, exponent = math.frexp(scale)
    return math.ldexp(round(512 * fraction), exponent - 9)


def gossips_early(method: Method, plan: Round) -> bool:
    """Whether this round of a method that does not block can send predictions."""
    return method.overlaps(plan) and [stage.rule for stage in plan.stages] == ["mix"]


def interleaves(method: Method) -> bool:
    """Whether the parts of its means are interleaved; under every timing, to have the same bits."""
    return method.needs.replicated and method.standard_mixing


def pipelined_chunk(layout: Layout) -> int:
    """Bytes of an all-reduce's largest chunk: its second stage lags behind the first by one."""
    return max(1 << 20, layout.nbytes // 64)


class Source(Protocol):
    """What an adapter knows during backward; ``accepts`` and ``read`` run on any thread."""

    @property
    def intact(self) -> bool:
        """After backward: whether the gradients are still those that were ready."""

    def accepts(self, field: int) -> bool:
        """Whether a field that is ready may be sent now."""

    def read(self, chunk: Chunk, out: Bytes) -> None:
        """Write the predicted weights of a chunk, or its gradients; padding is zero."""


class ReadyChunks:
    """Admits each chunk to a flight when all its gradients are ready; any thread may poll it.

    Args:
        flight: has started before it is due.
        source: None if backward has told nothing.
    """

    def __init__(self, flight: Flight, source: Source | None) -> None:
        self.flight, self._source, ctx = flight, source, flight.spec.ctx
        self._layout, self._ready = ctx.layout, deque[int]()
        self._chunks_of: dict[int, list[Chunk]] = defaultdict(list)
        self._missing: dict[int, int] = {}
        limited = ctx.sharded and flight.spec.predicted
        self._budget = SHARDED * ctx.layout.nbytes if limited else math.inf
        for chunk in flight.held:
            pieces = ctx.layout.pieces(chunk.start, chunk.stop)
            self._missing[chunk.index] = len(pieces)
            for field, _, _ in pieces:
                self._chunks_of[field].append(chunk)
        _unfinished[id(flight)] = ctx.wire
        ctx.record.early = flight.spec.sequence

    def add(self, fields: Iterable[int]) -> None:
        """The gradients of these fields are final; the next ``poll`` admits their chunks."""
        self._ready.extend(fields)

    def poll(self) -> bool:
        """Admit the chunks that are complete, and move the messages."""
        read = self._source.read if self._source else None
        batch: list[Chunk] = []
        room = BATCH
        while self._ready:
            for chunk in self._completed_by(self._ready.popleft()):
                batch.append(chunk)
                if (room := room - chunk.nbytes) <= 0:
                    self.flight.admit(batch, read)
                    self.flight.poll()
                    batch, room = [], BATCH
        self.flight.admit(batch, read)
        return self.flight.poll()

    def _completed_by(self, field: int) -> list[Chunk]:
        chunks = self._chunks_of.pop(field, [])
        if not (chunks and self._source and self._source.accepts(field)):
            return []
        self._budget -= self._layout.fields[field].nbytes
        if self._budget < 0:
            return []
        for chunk in chunks:
            self._missing[chunk.index] -= 1
        return [chunk for chunk in chunks if not self._missing[chunk.index]]

    def admit_rest(self) -> None:
        """The round is due: admit the other chunks as they are in memory now."""
        self.poll()
        self.flight.spec.ctx.record.early = None
        self.flight.admit()

    @property
    def intact(self) -> bool:
        """Whether the gradients are still those that were read."""
        return self._source is None or self._source.intact

    @property
    def arrived(self) -> bool:
        """Whether there is nothing more to poll for."""
        return self.flight.arrived

    @property
    def idle(self) -> bool:
        """Whether it waits for gradients only."""
        return not self._ready and self.flight.idle

    def retire(self) -> bool:
        """Its engine has been deleted: nobody will admit the rest."""
        return False

    def close(self) -> None:
        """Its messages are complete, or its wire is closed."""
        _unfinished.pop(id(self.flight), None)
        self.flight.spec.ctx.record.early = None
