"""One round on one rank: it starts, its chunks are admitted, it lands, and is polled to its end.

    admit ─► stage 0 ─► stage 1 ─► (copy back) ─► gather in the node

Each chunk goes this way by itself. Timings differ only in when the two calls are made:

    timing      admit                         land                  what travels
    blocking    after the step                at once               the values, where they lie
    backward    as gradients become ready     after the step        a prediction
      a mean    the same                      after backward        a copy, summed as it arrives
    delayed     as the last round is merged   after the next step   a snapshot

Before it lands, a flight changes nothing of the model.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from gossip_hvd.buffer.device import Collector, Event, chunk_batches
from gossip_hvd.buffer.layout import Chunk, Span
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.backward import BATCH, SHARDED, DeviceSource, ReadyChunks, Source
from gossip_hvd.engine.chunks import Buffers, Posted, RangeCopy, pageable
from gossip_hvd.engine.gather import DeviceGather, Gather, gather_for
from gossip_hvd.engine.spec import RoundSpec
from gossip_hvd.engine.stage import Final, StageRun
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.plan import BACKWARD, DELAYED, GRADIENTS
from gossip_hvd.transport import Wire
from gossip_hvd.transport.exchange import Message

VERBS = {
    "receive": "waits for data from",
    "direct receive": "waits for the answer of",
    "send": "waits to send to",
    "direct send": "waits to send to",
    "reported send": "waits to send to",
    "request": "waits for the request of",
}

_unfinished: dict[int, Wire] = {}
"""The wires of early rounds. One whose optimizer is deleted before the step keeps receives posted,
so it must stay alive, or the next optimizer would be given its communicator."""


class Flight:
    """A round in progress.

    Args:
        spec: of the round.
        buffers: its staging memory, which flights that follow each other share.
        source: of its chunks during backward; None if there is none.

    Attributes:
        stages: those that have begun.
        ready: the chunks of the source, which ``poll`` admits.
        copy: the gradients that it averages in place of the model's; None for all other rounds.
        done: whether nothing is left to do.
        reported: whether the method has had its notes.
    """

    def __init__(self, spec: RoundSpec, buffers: Buffers, source: Source | None = None) -> None:
        self.spec = self._work = spec
        self.buffers, ctx = buffers, spec.ctx
        self.stages: list[StageRun] = []
        self.copy: RangeCopy | None = None
        self.done = self.reported = self._landed = False
        self._final: deque[tuple[str, Chunk]] = deque()
        self._gather: Gather | DeviceGather | None = None
        self._device = device = ctx.values.device
        ctx.record.mark("round", spec.sequence, spec.plan.number, spec.plan)
        # The host averages gradients, so those on a GPU are copied under every timing.
        on_host = device is not None and spec.pipelined and not spec.plan.sparse
        if on_host or (spec.timing == BACKWARD and not spec.predicted):
            # Over a network the gather is worth a copy of all shards, so that it overlaps too.
            own = Span(ctx.shard[0].start, ctx.shard[-1].stop)
            span = Span(0, ctx.layout.nbytes) if ctx.spread else own
            self.copy = buffers.copy_of(span, device.pinned if device else pageable)
            self._work = replace(spec, ctx=ctx.on(self.copy))
            if ctx.spread:
                self._gather = Gather(self._work.ctx, spec.plan, spec.sequence)
        if spec.plan.stages:
            self._begin_stage(buffers)
        if spec.pipelined:
            self._begin_stage(buffers.second)
        if spec.predicted and ctx.wire.fragment and ctx.wire_dtype is None:
            # With latency a later request would queue behind bulk data, and the link pause.
            self.stages[0].request(sorted(self.stages[0].waiting, reverse=True))
        self._unstored: Collector[Chunk] | None = None
        if on_host:
            copied = ctx.grid(spec.plan.stages[0].grid).cells if ctx.spread else self.held
            self._unstored = Collector(chunk_batches(sorted(copied, key=lambda c: c.start)))
        budget = SHARDED * ctx.layout.nbytes if ctx.sharded and spec.predicted else math.inf
        self.ready = ReadyChunks(ctx.layout, self.held, source, budget) if source else None
        if spec.timing == BACKWARD:
            _unfinished[id(self)], ctx.record.early = ctx.wire, spec.sequence

    @property
    def held(self) -> list[Chunk]:
        """The chunks that have not been admitted."""
        waiting = self.stages[0].waiting.values() if self.stages else ()
        return [states[0].format.place for states in waiting]

    def admit(self) -> None:
        """The round is due: exchange all chunks that are held, as they are in memory now."""
        self._admit_ready()
        self.spec.ctx.record.early = None
        if held := self.held:
            self._enter(held)

    def await_gradients(self) -> None:
        """Backward has returned; wait until a GPU has computed it too."""
        if self.ready and self._device:
            cast(DeviceSource, self.ready.source).wait()

    def _admit_ready(self) -> None:
        if self.ready and self.ready.fields:
            for batch in self.ready.batches(math.inf if self._device else BATCH):
                self._enter(batch, self.ready.source)
                self._move()

    def _enter(self, chunks: Sequence[Chunk], source: Source | None = None) -> None:
        """Give chunks to the first stage; ``source`` has their values, if not memory."""
        parts: Iterable[tuple[Sequence[Chunk], Event | None]] = [(chunks, None)]
        if self.copy is not None:
            parts = parts if self.spec.ignored else self._fill(self.copy, chunks, source)
            source = None
        for part, copied in parts:
            indices = [chunk.index for chunk in part]
            if self.spec.pipelined:  # Later a request for a mean would queue behind bulk data.
                self.stages[1].request(indices)
            self._admit(self.stages[0], indices, source, copied)

    def _fill(
        self, copy: RangeCopy, chunks: Sequence[Chunk], source: Source | None
    ) -> Iterator[tuple[Sequence[Chunk], Event | None]]:
        """Copy gradients; yields them in batches, each with the end of its copy from a GPU."""
        if (device := self._device) is None:
            for chunk in chunks:
                if source:
                    source.read(chunk, copy.of(chunk))
                else:
                    memory = self.spec.ctx.values.memory
                    memory.read(GRADIENTS, chunk.start, chunk.stop, copy.of(chunk))
            yield chunks, None
            return
        for batch in chunk_batches(chunks if source else sorted(chunks, key=lambda c: c.start)):
            outs = [copy.of(chunk).view(dtype_of(chunk.dtype)) for chunk in batch]
            if source:
                values = partial(cast(DeviceSource, source).packed, batch)
                yield batch, device.fetch_early(values, outs)
            else:
                yield batch, device.fetch(GRADIENTS, batch, outs, late=False)

    def follow(self, ahead: Flight) -> None:
        """Admit the chunks that a flight with the same buffers has merged, since these are final.

        So the link is not idle between two rounds, and a late chunk does not delay others. If the
        two rounds use the buffers in different ways, this waits until all chunks are merged.
        """
        if self.stages and ahead.stages and (free := self.stages[0].freed_by(ahead.stages[0])):
            self._admit(self.stages[0], free)
        if ahead.merged:
            self.admit()

    def land(self) -> None:
        """Merge into the model: what has arrived now, the rest as it arrives."""
        spec, self._landed = self.spec, True
        if self.stages and spec.ctx.siblings and not self._gather and self.touches_model:
            self._gather = gather_for(spec.ctx, spec.plan, spec.sequence, discards=spec.apart)
        self._deliver()
        for stage in self.stages:
            self._pass_on(stage, stage.land())

    def poll(self) -> bool:
        """Move the messages, and pass on the chunks that are complete; True once it is done."""
        if not self.done:
            self._admit_ready()
            self._move()
        return self.done

    def close(self) -> None:
        """Its messages are complete, or its wire is closed."""
        if _unfinished.pop(id(self), None) is not None:
            self.spec.ctx.record.early = None

    def _move(self) -> None:
        for stage in self.stages:
            if not stage.done:
                self._pass_on(stage, stage.poll())
        if len(self.stages) < len(self.spec.plan.stages) and self.stages[-1].done:
            stage = self._begin_stage(self.buffers)
            self._admit(stage, list(stage.waiting))
        merged = self.merged
        if self._gather is not None:
            if merged:  # Some chunks take no part in the last stage.
                self._gather.release_all()
            gathered = self._gather.poll()
            if self.copy is not None and self.spec.ctx.spread:
                self._final += gathered
                self._deliver()
        if merged and (self._gather is None or self._gather.done):
            self.done = True
            self.spec.ctx.record("done", self.spec.sequence, len(self.stages))
            self.close()

    def _begin_stage(self, buffers: Buffers) -> StageRun:
        stage = StageRun(self._work, len(self.stages), buffers, self.notes)
        self.stages.append(stage)
        if self._landed or self.copy is not None:
            self._pass_on(stage, stage.land())
        return stage

    def _admit(
        self,
        stage: StageRun,
        indices: Sequence[int],
        source: Source | None = None,
        copied: Event | None = None,
    ) -> None:
        # Observers count a chunk's time from now on; until then the link may be idle.
        for index in indices if self.spec.timing == BACKWARD else ():
            self.spec.ctx.record("ready", self.spec.sequence, stage.index, index)
        self._pass_on(stage, stage.admit(indices, source, copied))

    def _pass_on(self, stage: StageRun, final: Final) -> None:
        """Give the chunks that leave a stage to the next one, or to the model and the node."""
        if stage.index < len(self.spec.plan.stages) - 1:
            if (indices := [state.key[1] for state in final]) and self.spec.pipelined:
                self._admit(self.stages[1], indices)
            return
        grid = self.spec.plan.stages[-1].grid
        for state in final:
            self._final.append((state.slot, state.format.place))
            if self._gather is not None and not self._landed:
                self._gather.release(grid, *state.key)
            self._deliver()

    def _deliver(self) -> None:
        while self._landed and self._final:
            slot, chunk = self._final.popleft()
            final = [chunk]
            if self.copy is not None and self.touches_model:
                final = self._copy_back(self.copy, chunk)
            if self._gather is not None:
                for one in final:
                    self._gather.release(self.spec.plan.stages[-1].grid, slot, one.index)

    def _copy_back(self, copy: RangeCopy, chunk: Chunk) -> list[Chunk]:
        """Write a mean to the model; returns the chunks written, which on a GPU are a batch."""
        if self._device is None or self._unstored is None:
            self.spec.ctx.values.memory.write(GRADIENTS, chunk.start, chunk.stop, copy.of(chunk))
            return [chunk]
        if batch := self._unstored.add(chunk):
            kind = dtype_of(chunk.dtype)
            self._device.store(GRADIENTS, batch, [copy.of(one).view(kind) for one in batch])
        return batch

    # How far it is -----------------------------------------------------------------------------

    @property
    def touches_model(self) -> bool:
        """Whether it reads or writes the model's memory from now on."""
        return self.copy is None or not self.spec.ignored

    @property
    def merged(self) -> bool:
        """True once this rank's shard is mixed; the gather in the node may still run."""
        if not self.spec.plan.stages:
            return True
        begun = self._landed and len(self.stages) == len(self.spec.plan.stages)
        return begun and all(stage.done for stage in self.stages)

    @property
    def arrived(self) -> bool:
        """True once it is done, or all its messages are complete and it waits to land."""
        if self._landed or not self.stages:
            return self.done
        gathered = self._gather is None or self._gather.done
        return gathered and all(s.exchange.done and not s.fetching for s in self.stages)

    @property
    def idle(self) -> bool:
        """Whether nothing will happen until more chunks are admitted."""
        waits = self.spec.timing == BACKWARD and self._gather is None
        waits = waits and not (self.ready and self.ready.fields)
        return waits and all(stage.exchange.idle and not stage.fetching for stage in self.stages)

    @property
    def notes(self) -> dict[int, Array]:
        """Of the peers, by node."""
        return self.stages[-1].notes if self.stages else {}

    @property
    def posted(self) -> Posted:
        """What a late flight has sent."""
        return self.stages[0].posted if self.stages else Posted.of(self.spec.note, [])

    def retire(self) -> bool:
        """Its engine has been deleted; returns whether to poll it to its end, since peers wait."""
        if self.spec.timing == DELAYED:  # It sends copies, so the tensors may be freed.
            self.spec.ctx.values.memory = PlainMemory()
        return self.spec.timing != BACKWARD  # Nobody will admit the rest.

    def moved(self) -> int:
        """A number that changes with every event."""
        return self.spec.ctx.record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        spec, ctx, record = self.spec, self.spec.ctx, self.spec.ctx.record
        current = next((stage for stage in self.stages if not stage.exchange.done), None)
        waiting: list[tuple[str, Message]] = [
            *(current.exchange.outstanding() if current else ()),
            *(self._gather.outstanding() if self._gather and not current else ()),
        ]
        if not waiting and any(stage.fetching for stage in self.stages):
            return Facts(f"{spec.where}: waits for its GPU", round=spec.plan.number)
        if not waiting:
            return Facts(f"{spec.where}: nothing outstanding", round=spec.plan.number)
        # Name a message that has a segment, if there is one: notes have none.
        what, message = next((e for e in waiting if e[1].cell >= 0), waiting[0])
        index = current.index if current else len(self.stages)
        stage = spec.plan.stages[min(index, len(self.stages) - 1)]
        grid = ctx.grid(stage.grid)
        unit = grid.units[grid.cells[message.cell].unit] if message.cell >= 0 else "-"
        nbytes = sum(m.data.nbytes for _, m in waiting)
        return Facts(
            f"{spec.where}, stage {index} ({stage.rule}), segment {unit!r}: {VERBS[what]} rank "
            f"{message.peer} (node {ctx.cluster.node_of(message.peer)}); "
            f"{len(waiting)} messages outstanding ({nbytes} bytes), so far "
            f"{record.bytes_received} bytes received and {record.bytes_sent} sent",
            tuple(dict.fromkeys(m.peer for _, m in waiting)),
            spec.plan.number,
            unit,
            record.key,
            spec.sequence,
        )
