"""Runs one round on one rank: its chunks are admitted, travel, are applied, and reach the node.

    admit ─► stage 0 ─► stage 1 ─► (copy back) ─► gather in the node

Each chunk goes this way by itself. ``RoundRunner`` makes two calls, ``admit_remaining`` and then
``start_applying``, and polls; ``flight_state.py`` has the states through which these lead, and
``timing.py`` says when each timing makes the calls.

The two stages of a mean of gradients run at the same time (``arithmetic/means.py``).
The stages of other rounds follow each other and share their buffers, which saves a shard of memory.

A flight never gives up. If a peer is gone, the wire raises an error, the caller's wait times out,
or a fault-tolerant job drops the flight (``anywhere/elastic/engine.py``).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import cast

from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.layout import Chunk, Span
from gossip_hvd.buffer.memory import PlainMemory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.chunks import Buffers, RangeCopy, SentSnapshot, pageable
from gossip_hvd.engine.arithmetic.device_mean import averages_on_device
from gossip_hvd.engine.arithmetic.gradient_range import GradientRange
from gossip_hvd.engine.flights.backward import BATCH, SHARDED, DeviceSource, ReadyChunks, Source
from gossip_hvd.engine.flights.flight_state import FlightState
from gossip_hvd.engine.flights.gather import DeviceGather, Gather, gather_for
from gossip_hvd.engine.flights.gradient_copy import GradientCopy
from gossip_hvd.engine.flights.late_sends import DetachedStage
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.flights.stage import Final, StageRun
from gossip_hvd.engine.progress import LONGEST_PAUSE
from gossip_hvd.failures.waits import Facts
from gossip_hvd.transport import Wire, poll_pause
from gossip_hvd.transport.exchange import Message

VERBS = {
    "receive": "waits for data from",
    "direct receive": "waits for the answer of",
    "send": "waits to send to",
    "direct send": "waits to send to",
    "reported send": "waits to send to",
    "request": "waits for the request of",
}

SMALL_ROUND = 1 << 20
"""Bytes, sent and received, that the sockets hold between two polls however far apart these are."""

RELAXED_PAUSE = 4e-3
"""Seconds between two polls of a small round, if nobody waits for it before the next step."""

_pinned_wires: dict[int, Wire] = {}
"""Keeps alive the wires of rounds that have started during backward. If an optimizer is deleted
before its step, receives stay posted, so the next optimizer must not get that communicator."""


class Flight:
    """Holds the state of one round on one rank, and moves its chunks through the stages.

    Args:
        spec: describes the round.
        buffers: its staging memory, which flights that follow each other share.
        source: gives the values of its chunks during backward; None if there is none.

    Attributes:
        state: how far it is. A round without stages begins in ``GATHERING``.
        stages: those that have begun.
        ready: finds the chunks whose gradients are ready, which ``poll`` admits.
    """

    def __init__(self, spec: RoundSpec, buffers: Buffers, source: Source | None = None) -> None:
        ctx, plan, rules = spec.ctx, spec.plan, spec.rules
        self.spec, self.buffers = spec, buffers
        self._rules, self._values, self._record = rules, ctx.values, ctx.record
        self.state = FlightState.ADMITTING if plan.stages else FlightState.GATHERING
        self.stages: list[StageRun] = []
        self._final: deque[tuple[str, Chunk]] = deque()
        self._gather: Gather | DeviceGather | None = None
        self._device = ctx.values.device
        self._range = GradientRange(spec) if spec.quantizes_gradients else None
        self._record.mark("round", spec.sequence, plan.number, plan)
        is_mean_on_gpu = self._device is not None and spec.averages_gradients
        on_host = is_mean_on_gpu and not averages_on_device(spec)
        self._copies = on_host or (rules.defers_mean and ctx.spread)
        memory = self._allocate_copy() if self._copies else None
        self._stage_spec = spec if memory is None else replace(spec, ctx=ctx.on(memory))
        self._gathers_copy = self._copies and ctx.spread
        if self._gathers_copy:
            self._gather = Gather(self._stage_spec.ctx, plan, spec.sequence)
        if plan.stages:
            self._begin_stage(buffers)
        if spec.pipelined:
            self._begin_stage(buffers.second)
        for stage in self._stages_requested_at_once(source):
            stage.request(sorted(stage.waiting, reverse=True))
        self._copy: GradientCopy | None = None
        if memory is not None:
            copied = ctx.grid(plan.stages[0].grid).chunks if ctx.spread else self.unadmitted
            self._copy = GradientCopy(memory, ctx.values, copied)
        budget = SHARDED * ctx.layout.nbytes if ctx.sharded and rules.sends_prediction else math.inf
        self.ready = ReadyChunks(ctx.layout, self.unadmitted, source, budget) if source else None
        if rules.starts_in_backward:
            _pinned_wires[id(self)], self._record.early = ctx.wire, spec.sequence

    def _stages_requested_at_once(self, source: Source | None) -> list[StageRun]:
        if self._requests_at_once(source):
            return self.stages
        # A mean leaves its owner only after this rank's term, so its receive is never too late.
        return [stage for stage in self.stages[:1] if stage.exchange.requests_once]

    def _requests_at_once(self, source: Source | None) -> bool:
        """Return whether all chunks are requested at the start of backward, on an idle link.

        A later request queues behind this rank's own data. Then a link with latency pauses, and a
        mean whose parts are single chunks loses all that backward could hide.
        """
        ctx = self.spec.ctx
        if self.spec.averages_gradients:
            return source is not None and ctx.has_small_parts and not self._copies
        return self._rules.sends_prediction and bool(ctx.wire.fragment) and ctx.wire_dtype is None

    def _allocate_copy(self) -> RangeCopy:
        # Over a network the gather is worth a copy of all shards, so that it overlaps too.
        ctx = self.spec.ctx
        own = Span(ctx.shard[0].start, ctx.shard[-1].stop)
        span = Span(0, ctx.layout.nbytes) if ctx.spread else own
        return self.buffers.copy_of(span, self._device.pinned if self._device else pageable)

    # The calls of its owner --------------------------------------------------------------------

    def admit_remaining(self) -> None:
        """Admit all chunks that are left, as they are in memory now; the round is due."""
        self._admit_ready_chunks()
        self._record.early = None
        if chunks := self.unadmitted:
            self._admit_chunks(chunks)
        self._update_state()

    def admit_chunks_applied_by(self, previous: Flight) -> None:
        """Admit the chunks that a flight with the same buffers has applied, since these are final.

        So the link is not idle between two rounds, and a late chunk does not delay others. If the
        two rounds use the buffers in different ways, nothing is admitted until all are applied.
        """
        if self.stages and previous.stages:
            first = self.stages[0]
            if free := first.freed_by(previous.stages[0]):
                self._admit_to_stage(first, free)
        if previous.state >= FlightState.GATHERING:
            self.admit_remaining()

    def await_gradients(self) -> None:
        """Wait until a GPU has computed the backward pass that has returned on the host."""
        if self.ready and self._device:
            cast(DeviceSource, self.ready.source).wait()

    def gradients_fit(self) -> bool:
        """Return whether the codec can carry this rank's gradients; all chunks are admitted."""
        if self._range is None:
            return True
        if not self.gradients_are_intact:
            self._range.forget()
        return self._range.fits(meanwhile=self.poll)

    def start_applying(self) -> None:
        """Apply what has arrived to the model now, and let ``poll`` apply the rest."""
        if not self.stages:
            return
        spec, self.state = self.spec, self.state.to(FlightState.APPLYING)
        if spec.ctx.siblings and not self._gather and self.touches_model:
            discards = spec.keeps_own_values
            self._gather = gather_for(spec.ctx, spec.plan, spec.sequence, discards=discards)
        self._deliver_final_chunks()
        for stage in self.stages:
            self._forward_chunks(stage, stage.start_applying())
        self._update_state()

    def poll(self) -> bool:
        """Move the messages, and pass on complete chunks; return whether the flight is done."""
        if self.state is not FlightState.DONE:
            self._admit_ready_chunks()
            self._advance()
        return self.state is FlightState.DONE

    def detach_from_late_peers(self) -> DetachedStage | None:
        """Stop waiting for late receivers; return their sends once nothing else is waited for."""
        if self.state is not FlightState.APPLYING or not self.spec.has_pure_receivers:
            return None
        (stage,) = self.stages
        if stage.done:
            return None
        self._forward_chunks(stage, stage.detach_from_late_peers())
        return DetachedStage(stage, self.spec.where, self._record) if stage.detached else None

    def stop_waiting(self) -> None:
        """Count a sparse sum as arrived; ``Update.supply`` has filled in all its messages."""
        for stage in self.stages:
            stage.stop_waiting()
        self._update_state()

    def unpin_wire(self) -> None:
        """Let the flight's wire be freed, once all messages are complete or the wire is closed."""
        if _pinned_wires.pop(id(self), None) is not None:
            self._record.early = None

    def detach_from_engine(self) -> bool:
        """Release the tensors of a deleted engine; return whether the flight can still finish.

        Peers wait for its messages. But nobody will admit the rest of a round from backward.
        """
        if self._rules.ends_in_next_step:  # It sends copies, so the tensors may be freed.
            self._values.memory = PlainMemory()
        return not self._rules.starts_in_backward

    # The way of a chunk ------------------------------------------------------------------------

    def _admit_ready_chunks(self) -> None:
        if self.ready and self.ready.fields:
            nbytes = math.inf if self._device else max(BATCH, self.spec.ctx.batch)
            for batch in self.ready.batches(nbytes):
                self._admit_chunks(batch, self.ready.source)
                self._advance()

    def _admit_chunks(self, chunks: Sequence[Chunk], source: Source | None = None) -> None:
        """Give chunks to the first stage; ``source`` has their values, if memory does not."""
        parts: Iterable[tuple[Sequence[Chunk], Event | None]] = [(chunks, None)]
        if self._copy is not None:
            parts = parts if self.spec.ignored else self._copy.fill(chunks, source)
            source = None
        elif source and self.spec.averages_gradients and not self._device:
            gradients = self.spec.ctx.on(source.gradients(chunks)).values
            if self._range is not None:
                self._range.read_chunks(gradients.memory, chunks)
            self.spec.early_gradients.update((chunk.index, gradients) for chunk in chunks)
            source = None
        for part, copied in parts:
            indices = [chunk.index for chunk in part]
            if self.spec.pipelined:  # Later a request for a mean would queue behind bulk data.
                self.stages[1].request(indices)
            self._admit_to_stage(self.stages[0], indices, source, copied)

    def _admit_to_stage(
        self,
        stage: StageRun,
        indices: Sequence[int],
        source: Source | None = None,
        copied: Event | None = None,
    ) -> None:
        # Observers count a chunk's time from now on; until then the link may be idle.
        for index in indices if self._rules.starts_in_backward else ():
            self._record("ready", self.spec.sequence, stage.index, index)
        self._forward_chunks(stage, stage.admit(indices, source, copied))

    def _begin_stage(self, buffers: Buffers) -> StageRun:
        stage = StageRun(self._stage_spec, len(self.stages), buffers, self.notes)
        self.stages.append(stage)
        if self._copies or self.state >= FlightState.APPLYING:  # A copy may change at any time.
            self._forward_chunks(stage, stage.start_applying())
        return stage

    def _advance(self) -> None:
        """Poll the stages and the gather once, and begin the next stage if it is due."""
        for stage in self.stages:
            if not stage.done:
                self._forward_chunks(stage, stage.poll())
        if len(self.stages) < len(self.spec.plan.stages) and self.stages[-1].done:
            stage = self._begin_stage(self.buffers)
            self._admit_to_stage(stage, list(stage.waiting))
        self._update_state()
        if self._gather is not None:
            if self.state is FlightState.GATHERING:  # Some chunks take no part in the last stage.
                self._gather.release_all()
            gathered = self._gather.poll()
            if self._gathers_copy:
                self._final += gathered
                self._deliver_final_chunks()
            self._update_state()
        if self.state is FlightState.GATHERING and (self._gather is None or self._gather.done):
            self.state = self.state.to(FlightState.DONE)
            self._record("done", self.spec.sequence, len(self.stages))
            self.unpin_wire()

    def _forward_chunks(self, stage: StageRun, final: Final) -> None:
        """Give the chunks that leave a stage to the next one, or to the model and the node."""
        if stage.index < len(self.spec.plan.stages) - 1:
            if (indices := [state.key[1] for state in final]) and self.spec.pipelined:
                self._admit_to_stage(self.stages[1], indices)
            return
        grid = self.spec.plan.stages[-1].grid
        for state in final:
            self._final.append((state.slot, state.format.place))
            if self._gather is not None and self.state < FlightState.APPLYING:
                self._gather.release(grid, *state.key)
            self._deliver_final_chunks()

    def _deliver_final_chunks(self) -> None:
        """Once the model may change, copy final chunks into it, and send them to the node."""
        while self._final and self.state >= FlightState.APPLYING:
            slot, chunk = self._final.popleft()
            written = self._copy.write_back(chunk) if self._copy and self.touches_model else [chunk]
            if self._gather is not None:
                for one in written:
                    self._gather.release(self.spec.plan.stages[-1].grid, slot, one.index)

    # How far it is -----------------------------------------------------------------------------

    def _update_state(self) -> None:
        """Make the transitions that follow from the progress of the stages."""
        stages = self.stages
        if self.state is FlightState.ADMITTING and not stages[0].waiting:
            self.state = self.state.to(FlightState.IN_TRANSIT)
        if self.state is FlightState.IN_TRANSIT:
            gathered = self._gather is None or self._gather.done
            if gathered and all(
                stage.exchange.done and not stage.awaits_device for stage in stages
            ):
                self.state = self.state.to(FlightState.ARRIVED)
        all_begun = len(stages) == len(self.spec.plan.stages)
        if self.state is FlightState.APPLYING and all_begun and all(stage.done for stage in stages):
            self.state = self.state.to(FlightState.GATHERING)

    @property
    def arrived(self) -> bool:
        """Whether the flight needs no more polls: it waits for ``start_applying``, or is done."""
        return self.state in (FlightState.ARRIVED, FlightState.DONE)

    @property
    def idle(self) -> bool:
        """Whether nothing will happen until backward makes more chunks ready."""
        waits = self._rules.starts_in_backward and self._gather is None
        waits = waits and not (self.ready and self.ready.fields)
        return waits and all(stage.idle for stage in self.stages)

    @property
    def poll_interval(self) -> float:
        """Seconds by which a poll may be late without delaying the flight; 0 if it is urgent."""
        wire = self.spec.ctx.wire
        if sum(stage.nbytes for stage in self.stages) > SMALL_ROUND:
            return self._pause_on_long_link
        if self._rules.ends_in_next_step:
            return RELAXED_PAUSE
        if not (self._rules.sends_prediction and wire.fragment):
            return self._pause_on_long_link
        # Fragments need no handshake, and a window of requests lasts for several round trips.
        has_more_to_send = self.stages[0].awaits_device or (self.ready and self.ready.fields)
        return 0.0 if has_more_to_send else wire.round_trip / 2

    @property
    def _pause_on_long_link(self) -> float:
        """Seconds between two polls, in which the link carries at most one fragment.

        It is 0 on a short or fast link, and while a GPU or the node's other ranks need polls too.
        """
        ctx = self.spec.ctx
        if self._device or self._gather or not (rate := ctx.asking.link.rate):
            return 0.0
        pause = min(poll_pause(ctx.wire.round_trip), ctx.wire.fragment / rate)
        return pause if pause > LONGEST_PAUSE else 0.0

    @property
    def unadmitted(self) -> list[Chunk]:
        """The chunks that have not been admitted."""
        waiting = self.stages[0].waiting.values() if self.stages else ()
        return [states[0].format.place for states in waiting]

    @property
    def gradients_are_intact(self) -> bool:
        """Whether, after backward, the gradients are still those that left during it."""
        return self.ready is None or self.ready.source.intact

    @property
    def touches_model(self) -> bool:
        """Whether the flight reads or writes the model's memory from now on."""
        return not (self.spec.averages_gradients and self.spec.ignored)

    @property
    def notes(self) -> dict[int, Array]:
        """The notes that peers have sent, by node."""
        return self.stages[-1].notes if self.stages else {}

    @property
    def sent_snapshot(self) -> SentSnapshot:
        """What a delayed flight has sent; a checkpoint saves it."""
        return self.stages[0].sent_snapshot if self.stages else SentSnapshot.of(self.spec.note, [])

    def moved(self) -> int:
        """Return a number that changes with every event; a wait for it watches this."""
        return self._record.count

    def facts(self) -> Facts:
        """Describe which message of which peer the flight waits for; a timeout reports this."""
        spec, ctx, record = self.spec, self.spec.ctx, self._record
        current = next((s for s in self.stages if not (s.detached or s.exchange.done)), None)
        waiting: list[tuple[str, Message]] = [
            *(current.exchange.outstanding() if current else ()),
            *(self._gather.outstanding() if self._gather and not current else ()),
        ]
        if not waiting and any(stage.awaits_device for stage in self.stages):
            return Facts(f"{spec.where}: waits for its GPU", round=spec.plan.number)
        if not waiting:
            return Facts(f"{spec.where}: nothing outstanding", round=spec.plan.number)
        # Name a message that has a segment, if there is one: notes have none.
        what, message = next((e for e in waiting if e[1].chunk_index >= 0), waiting[0])
        index = current.index if current else len(self.stages)
        stage = spec.plan.stages[min(index, len(self.stages) - 1)]
        grid = ctx.grid(stage.grid)
        chunk = message.chunk_index
        segment = grid.units[grid.chunks[chunk].unit] if chunk >= 0 else "-"
        nbytes = sum(m.data.nbytes for _, m in waiting)
        return Facts(
            f"{spec.where}, stage {index} ({stage.rule}), segment {segment!r}: {VERBS[what]} rank "
            f"{message.peer} (node {ctx.cluster.node_of(message.peer)}); "
            f"{len(waiting)} messages outstanding ({nbytes} bytes), so far "
            f"{record.bytes_received} bytes received and {record.bytes_sent} sent",
            tuple(dict.fromkeys(m.peer for _, m in waiting)),
            spec.plan.number,
            segment,
            record.key,
            spec.sequence,
        )
