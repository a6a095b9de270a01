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
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Sequence
from copy import copy
from functools import partial
from typing import Protocol

import numpy as np

from gossip_hvd.buffer.layout import Chunk, Layout
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.engine.chunks import Arena, Key, Lane
from gossip_hvd.engine.flight import Flight, notes_to_receive, notes_to_send, rooms_for_notes
from gossip_hvd.engine.gather import Gather
from gossip_hvd.engine.merging import is_plain
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.engine.values import Values
from gossip_hvd.engine.vote import Vote
from gossip_hvd.failures.waits import Subject
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round
from gossip_hvd.transport import Wire
from gossip_hvd.transport.exchange import Exchange, tag_of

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
    if stateless and needs.replicated and is_plain(method):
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


class EarlyRound(ABC):
    """One rank's part in a round that has started before it is due.

    Attributes:
        flight: has the round's plan, state and sequence number.
    """

    def __init__(self, flight: Flight, source: Source | None) -> None:
        self.flight, self._source = flight, source
        self._ready: deque[int] = deque()
        self._unsent = {chunk.index: chunk for chunk in flight.held}
        self._chunks_of: dict[int, list[Chunk]] = defaultdict(list)
        self._missing: dict[int, int] = {}
        limited = flight.ctx.sharded and flight.late
        self._budget = SHARDED * flight.ctx.layout.nbytes if limited else math.inf
        for chunk in self._unsent.values():
            pieces = flight.ctx.layout.pieces(chunk.start, chunk.stop)
            self._missing[chunk.index] = len(pieces)
            for field, _, _ in pieces:
                self._chunks_of[field].append(chunk)
        _unfinished[id(flight)] = flight.ctx.wire
        flight.ctx.record.early = flight.sequence

    def add(self, fields: Iterable[int]) -> None:
        """The gradients of these fields are final; the next ``poll`` sends their chunks."""
        self._ready.extend(fields)

    @property
    def idle(self) -> bool:
        """Whether it waits for gradients only."""
        return not self._ready and self.flight.idle

    def poll(self) -> bool:
        """Send the chunks that are complete, and move the messages."""
        batch: list[Chunk] = []
        room = BATCH
        while self._ready:
            for chunk in self._completed_by(self._ready.popleft()):
                batch.append(self._unsent.pop(chunk.index))
                if (room := room - chunk.nbytes) <= 0:
                    self._send(batch, self._source)
                    batch, room = [], BATCH
        self._send(batch, self._source)
        return False

    def _completed_by(self, field: int) -> list[Chunk]:
        chunks = self._chunks_of.pop(field, [])
        if not (chunks and self._source and self._source.accepts(field)):
            return []
        self._budget -= self.flight.ctx.layout.fields[field].nbytes
        if self._budget < 0:
            return []
        for chunk in chunks:
            self._missing[chunk.index] -= 1
        return [chunk for chunk in chunks if not self._missing[chunk.index]]

    def retire(self) -> bool:
        """Its engine has been deleted: nobody will send the rest."""
        return False

    def send_rest(self) -> None:
        """Send the other chunks as they are in memory now."""
        self.poll()
        self._chunks_of.clear()
        self.flight.ctx.record.early = None
        rest, self._unsent = list(self._unsent.values()), {}
        self._send(rest, None)

    def close(self) -> None:
        """Its messages are complete, or its wire is closed."""
        _unfinished.pop(id(self.flight), None)
        self.flight.ctx.record.early = None

    def _note_ready(self, chunks: Sequence[Chunk], stage: int = 0) -> None:
        """Tell observers from when on these chunks travel; until then the link may be idle."""
        for chunk in chunks:
            self.flight.ctx.record("ready", self.flight.sequence, stage, chunk.index)

    @property
    @abstractmethod
    def arrived(self) -> bool:
        """Whether all its messages between nodes are complete."""

    @abstractmethod
    def finish(self) -> Generator[Subject, None, bool]:
        """Bring its result into the model; returns False if the round must be run again."""

    @abstractmethod
    def abandon(self) -> Generator[Subject, None, None]:
        """Complete its messages and change nothing, after a backward that has raised."""

    @abstractmethod
    def _send(self, chunks: Sequence[Chunk], source: Source | None) -> None:
        """Send these chunks from the source, or else from memory, and poll."""


class PredictedGossip(EarlyRound):
    """x ← W ŷ + (y − ŷ): a delayed flight whose snapshot is the prediction."""

    def __init__(self, start: Callable[..., Flight], ctx: RankContext, source: Source) -> None:
        super().__init__(start(ctx, late=True, predicted=True, held=True), source)

    @property
    def arrived(self) -> bool:
        """See ``EarlyRound``."""
        return self.flight.arrived

    def finish(self) -> Generator[Subject, None, bool]:
        """The optimizer has stepped: merge each chunk as it arrives."""
        flight = self.flight
        flight.ctx.values.memory.load([WEIGHTS])
        self.send_rest()
        flight.land()
        while not flight.poll():
            yield flight
        flight.ctx.values.memory.save([WEIGHTS])
        return True

    def abandon(self) -> Generator[Subject, None, None]:
        """See ``EarlyRound``."""
        self.flight.ignored = self.flight.apart = True
        yield from self.finish()

    def _send(self, chunks: Sequence[Chunk], source: Source | None) -> None:
        self._note_ready(chunks)
        self.flight.admit(chunks, source.read if source else None)
        self.flight.poll()


class Staging(PlainMemory):
    """A copy of one rank's shard of the gradients, and the buffers of its mean's second stage."""

    def __init__(self, ctx: RankContext) -> None:
        super().__init__({GRADIENTS: np.zeros(ctx.share.nbytes, np.uint8)})
        self.ctx, self.lane, self._start = copy(ctx), Lane(), ctx.share.start
        self.ctx.values = Values(self, ctx.layout, ctx.share)

    def stretch(self, slot: str, start: int, stop: int) -> Bytes:
        """The bytes of these addresses, which lie in the shard."""
        return self[slot][start - self._start : stop - self._start]

    def read(self, slot: str, start: int, stop: int, out: Bytes) -> None:
        """Copy from the shard."""
        out[...] = self.stretch(slot, start, stop)

    def write(self, slot: str, start: int, stop: int, values: Bytes) -> None:
        """Copy into the shard."""
        self.stretch(slot, start, stop)[...] = values

    def of(self, chunk: Chunk) -> Bytes:
        """The bytes of a chunk."""
        return self.stretch(GRADIENTS, chunk.start, chunk.stop)


class _InPlace(Arena):
    """Receives the means of an exact all-reduce where they belong, and so needs no memory."""

    def __init__(self, staging: Staging) -> None:
        super().__init__()
        self._staging, self._chunks = staging, staging.ctx.grid("parts").cells

    def __getitem__(self, key: Key) -> Bytes:
        return self._staging.of(self._chunks[key[1]])


class PipelinedMean(EarlyRound):
    """An all-reduce whose chunks enter the second stage as soon as they have left the first."""

    def __init__(
        self,
        start: Callable[..., Flight],
        ctx: RankContext,
        source: Source | None,
        staging: Staging,
    ) -> None:
        stage = partial(start, staging.ctx, held=True)
        super().__init__(stage(only=0), source)
        self._ctx, self._staging, lane = ctx, staging, staging.lane
        if not self.flight.round.stages[1].codec_name:
            lane = Lane()
            lane.incoming = _InPlace(staging)
        self._second = stage(only=1, lane=lane)
        self._summing: list[Chunk] = []
        self._gathering: list[Chunk] = []

    @property
    def arrived(self) -> bool:
        """See ``EarlyRound``."""
        return self.flight.done and self._second.done

    @property
    def idle(self) -> bool:
        """See ``EarlyRound``."""
        return super().idle and self._second.idle

    def finish(self) -> Generator[Subject, None, bool]:
        """Backward is over: unless some rank's gradients have changed, copy the means back."""
        ctx, memory = self._ctx, self._ctx.values.memory
        memory.load([GRADIENTS])
        self.send_rest()
        if not (yield from self._intact_everywhere()):
            yield from self.abandon()
            return False
        gather = Gather(ctx, self.flight.round, self.flight.sequence) if ctx.siblings else None
        while self._gathering or not self.arrived or (gather and not gather.done):
            self._send((), None)
            for chunk in self._settled(self._second, self._gathering):
                memory.write(GRADIENTS, chunk.start, chunk.stop, self._staging.of(chunk))
                if gather:
                    gather.release("parts", GRADIENTS, chunk.index)
            if gather:
                gather.poll()
            yield self._awaited
        memory.save([GRADIENTS])
        return True

    def abandon(self) -> Generator[Subject, None, None]:
        """See ``EarlyRound``."""
        self._ready.clear()
        self._admit(list(self._unsent.values()))
        self._unsent.clear()
        while not self.arrived:
            self._send((), None)
            yield self._awaited

    @property
    def _awaited(self) -> Flight:
        return self._second if self.flight.done else self.flight

    def _intact_everywhere(self) -> Generator[Subject, None, bool]:
        """The ranks of a node vote, and each tells its counterparts in all other nodes."""
        ctx, sequence, stage = self._ctx, self.flight.sequence, self.flight.round.stages[0]
        vote = Vote(ctx, sequence, [self._source is None or self._source.intact])
        while not vote.poll():
            self._send((), None)
            yield vote
        mine, tag = np.array(vote.unanimous, np.float64), tag_of("note", sequence, 1)
        theirs = rooms_for_notes(stage, mine)
        exchange = Exchange(ctx.wire, sequence, 1, gated=False)
        for note in notes_to_receive(ctx, theirs, tag):
            exchange.hear(note)
        for message in notes_to_send(ctx, stage, mine, tag):
            exchange.tell(message)
        while not exchange.done:
            self._send((), None)
            exchange.poll()
            yield self._awaited
        return bool(np.all([mine, *theirs.values()]))

    def _send(self, chunks: Sequence[Chunk], source: Source | None) -> None:
        for chunk in chunks:
            if source:
                source.read(chunk, self._staging.of(chunk))
            else:
                memory = self._ctx.values.memory
                memory.read(GRADIENTS, chunk.start, chunk.stop, self._staging.of(chunk))
        self._admit(chunks)
        self.flight.poll()
        self._gathering += (summed := self._settled(self.flight, self._summing))
        self._note_ready(summed, stage=1)
        self._second.admit(summed)
        self._second.poll()

    def _admit(self, chunks: Sequence[Chunk]) -> None:
        """Request other nodes' means at once: later a request would queue behind bulk data.

        No mean can arrive before this rank's values of its chunk have left.
        """
        theirs = [chunk for chunk in chunks if chunk.unit != self._ctx.node]
        self._summing += [chunk for chunk in chunks if chunk.unit == self._ctx.node]
        self._gathering += theirs
        self._note_ready(chunks)
        self._note_ready(theirs, stage=1)
        self._second.admit(theirs)
        self.flight.admit(chunks)

    @staticmethod
    def _settled(flight: Flight, chunks: list[Chunk]) -> list[Chunk]:
        """Take those out of the list with which the flight is done."""
        found: list[Chunk] = []
        others: list[Chunk] = []
        for chunk in chunks:
            (found if flight.is_done_with(chunk) else others).append(chunk)
        chunks[:] = others
        return found
