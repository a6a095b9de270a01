"""Runs one stage of a round on one rank: requests, sends and mixes its chunks, each when it can.

A chunk is mixed when it has arrived and, if it was sent in place, its own send is complete: a
buffer in flight must not change. So a blocking round with one peer in float32 needs one shard of
extra memory to receive into, and a copy of the small chunks. Other timings, quantization and
several peers add a snapshot, a quantized copy or more shards. For a receiver that is late, the
messages are copied instead of waited for (``late_sends.py``).

A sparse sum touches messages only. Its first stage sends each node's encoded ``message`` to the
chunk's owner, and its second the encoded sum to all. Neither changes the model, so both can travel
during the next step; ``Method.apply`` runs when the flight starts to apply its chunks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import cast

import numpy as np

from gossip_hvd.buffer.device import Event
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.applying import ChunkApplier, can_fuse, too_large
from gossip_hvd.engine.arithmetic.chunks import (
    Buffers,
    ChunkFormat,
    ChunkMessage,
    ChunkState,
    Key,
    SentSnapshot,
    aligned,
)
from gossip_hvd.engine.arithmetic.coders import Outbox, coders_of
from gossip_hvd.engine.arithmetic.device_stage import DeviceStage
from gossip_hvd.engine.flights.backward import DeviceSource, Source
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.plan import SHARED_SLOTS, Stage
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.messages import Expected

Final = Iterator[ChunkState]
"""Does some work, and yields each chunk as soon as the stage will not change it any more."""


def chunks_of(ctx: RankContext, stage: Stage) -> dict[int, list[ChunkState]]:
    """Return this rank's chunks of a stage by index: each slot, with the ranks it visits."""
    found: dict[int, list[ChunkState]] = {}
    known: dict[Key, ChunkState] = {}
    for receives, transfers in ((True, stage.receives), (False, stage.sends)):
        for transfer in transfers:
            for form in ctx.carried(stage, transfer.unit, transfer.slot):
                if (state := known.get(key := (transfer.slot, form.place.index))) is None:
                    state = known[key] = ChunkState(transfer.slot, form)
                    found.setdefault(form.place.index, []).append(state)
                peer = ctx.holder(stage.grid, form.place, transfer.peer)
                if receives:
                    state.sources.append((transfer, peer))
                else:
                    state.destinations.append(peer)
    return found


class StageRun:
    """Moves the messages of one stage, and tracks how far each chunk is.

    Args:
        spec: of the round.
        index: of the stage.
        buffers: for what is received, and for copies of what is sent.
        notes: of peers, from earlier stages.

    Attributes:
        chunks: see ``chunks_of``.
        states: those of all chunks.
        waiting: the chunks that have not been admitted.
        fetching: admitted chunks that a GPU is copying to the host, and the end of each copy.
        open: what is still to be mixed.
        notes: of all peers so far, by node; filled as they arrive.
        nbytes: of all its messages, in both directions.
        exchange: carries the messages.
        detached: whether its round has left the remaining sends to another thread.
    """

    def __init__(
        self, spec: RoundSpec, index: int, buffers: Buffers, notes: Mapping[int, Array]
    ) -> None:
        ctx, stage = spec.ctx, spec.plan.stages[index]
        self.index, self._spec, self._buffers = index, spec, buffers
        self._values, self._record = ctx.values, ctx.record
        self.chunks = chunks_of(ctx, stage)
        self.states = [state for states in self.chunks.values() for state in states]
        for state in self.states:
            slot = SHARED_SLOTS.index(state.slot)
            state.tag = tag_of("data", spec.sequence, index, state.key[1], slot)
            state.fused = can_fuse(spec, stage, state)
        self.waiting = dict(self.chunks)
        self.fetching: deque[tuple[list[ChunkState], Event]] = deque()
        self.open: dict[Key, ChunkState] = {}
        self.detached = False
        # The host computes a chunk's change on arrival, unless applying it needs ŷ and r
        # separately, the changes would take one more shard of a sharded model, or a GPU has them.
        needs_parts = spec.predicted if ctx.wire_dtype is None else ctx.sharded
        is_linear = spec.method.linear and stage.rule == "mix"
        self._precomputes = spec.late and is_linear and not (needs_parts or ctx.values.device)
        self._sizes, self._buffers_laid = self._buffer_sizes(), False
        # Notes travel first: applying a chunk needs those of its senders.
        rooms, tag = rooms_for_notes(stage, spec.note), tag_of("note", spec.sequence, index)
        self.notes, self._missing_notes = {**notes, **rooms}, set(rooms)
        notes_in = notes_to_receive(ctx, rooms, tag)
        notes_out = notes_to_send(ctx, stage, spec.note, tag)
        coming, going = self._expected_messages(notes_in, notes_out)
        self.nbytes = sum(map(attrgetter("nbytes"), coming + going))
        self.exchange = Exchange(
            *(ctx.wire, spec.sequence, index),
            [message.peer for message in coming],
            [message.peer for message in going],
            purpose=(spec.plan.number, stage.rule),
            all_to_all=stage.grid == "parts",
            order_timeout=ctx.asking.order_timeout(self.nbytes // 2) if spec.predicted else 0.0,
            fusible=(coming, going) if stage.sparse else ((), ()),  # Its chunks come all at once.
            # Backward finishes the shards one after the other, so the ranks take turns.
            sharers=1 if spec.rules.starts_in_backward else ctx.uplink_ranks,
            asking=ctx.asking,
            sending=ctx.sending,
            record=ctx.record,
        )
        self.exchange.receive(notes_in)
        self.exchange.send(notes_out)
        own = stage.rule in ("mix", "sum") and not spec.standard
        self._outbox = Outbox(
            *(ctx.values, ctx.node, spec, self.exchange, buffers.outgoing),
            seed=spec.state.seed,
            number=spec.plan.number,
            nan_policy=ctx.nan_policy,
            distances=ctx.distances,
            sharded=bool(ctx.sharded),
            record=ctx.record,
            instead=partial(spec.method.message, spec.state, spec.plan.number) if own else None,
            final=index == len(spec.plan.stages) - 1,
            applying=spec.pipelined and not index,  # It does not touch the model.
        )
        self._coders = coders_of(self._outbox, self.states)
        self._device: DeviceStage | None = None
        if (device := ctx.values.device) is not None:
            self._device = DeviceStage(self._outbox, stage, self._coders, self.notes, self.states)
            if not stage.sparse:  # The host packs those small messages for each copy.
                buffers.incoming.allocate = buffers.outgoing.allocate = device.pinned
        self._applier = self._device or ChunkApplier(spec, stage, self._coders, self.notes)

    @property
    def done(self) -> bool:
        """Whether all chunks are mixed, and sent or left to another thread."""
        if self.detached:
            return True
        return (
            self._outbox.applying and self.exchange.done and not (self.open or self.awaits_device)
        )

    @property
    def idle(self) -> bool:
        """Whether polls gain nothing until more chunks are admitted."""
        return self.exchange.is_idle_except(()) and not self.awaits_device

    @property
    def awaits_device(self) -> bool:
        """Whether messages wait for a GPU's work, which only ``poll`` finds complete."""
        return bool(self.fetching or (self._device and self._device.busy))

    def request(self, indices: Iterable[int]) -> None:
        """Tell peers that they may send these chunks."""
        self._request([state for index in indices for state in self.waiting.get(index, ())])

    def admit(self, indices: Sequence[int], source: Source | None = None) -> Final:
        """Exchange these chunks from now on; ``source`` gives their values, if memory does not."""
        states = [state for index in indices for state in self.waiting.pop(index, ())]
        if not states:
            return
        self._lay_buffers()
        # What backward has not predicted is admitted after the step, and needs no snapshot.
        self._outbox.read = source.read if source else None
        self._outbox.late = self._spec.rules.ends_in_next_step or source is not None
        batches: Iterable[tuple[list[ChunkState], Event | None]] = [(states, None)]
        if self._device:
            unsent = [state for state in states if not self._is_sent(state)]
            sent = self._device.fetch([*filter(self._is_sent, states)], cast(DeviceSource, source))
            batches = [(unsent, None), *sent]
        for batch, event in batches:
            if event is None:
                yield from self._request_and_send(batch)
                continue
            self.fetching.append((batch, event))
            for state in batch:  # They are neither applied nor free until they have been sent.
                state.missing, state.pending = state.missing + 1, state.pending + 1

    def start_applying(self) -> Final:
        """Mix what has arrived now, and the rest as it arrives."""
        if self._outbox.applying:
            return
        self._outbox.applying = True
        for coder in self._coders.values():
            coder.start_applying()
        for state in [state for state in self.open.values() if not state.missing]:
            yield from self._apply_chunk(state)

    def poll(self) -> Final:
        """Move the messages, and mix the chunks that are complete."""
        while self.fetching and self.fetching[0][1].done():
            batch, _ = self.fetching.popleft()
            for state in batch:
                state.missing, state.pending = state.missing - 1, state.pending - 1
            yield from self._request_and_send(batch)
        for what, message in self.exchange.poll():
            yield from self._count_arrivals(self._count_completed(what, message))
        if self._device:
            yield from self._count_arrivals(self._device.decoded())
            yield from self._applied_by_device()

    def _count_arrivals(self, states: Iterable[ChunkState]) -> Final:
        """Count one message for each of these chunks, and go on with those that have all."""
        for state in states:
            state.missing -= 1
            if state.missing:
                continue
            if not self._outbox.applying:
                self._applier.prepare(state)
            elif state.key[1] not in self.waiting:  # Otherwise ``admit`` applies it.
                yield from self._apply_chunk(state)

    def detach_from_late_peers(self) -> Final:
        """Copy the messages of chunks that wait for late receivers only, and mix these chunks.

        Once that has freed all chunks, the stage is ``detached``, and needs ``poll_sends``.
        """
        if (held_up := self.exchange.held_up_by_late_peers()) is None:
            return
        by_chunk: dict[ChunkState, list[tuple[str, Message]]] = {}
        for what, message in held_up:
            if isinstance(message, ChunkMessage) and not message.state.detached:
                by_chunk.setdefault(message.state, []).append((what, message))
        for state, transfers in by_chunk.items():
            yield from self._detach_chunk(state, transfers)
        needs_peers = self.open or self.awaits_device or self._missing_notes
        if not needs_peers and all(state.detached or not state.pending for state in self.states):
            self.detached = True
            self.exchange.detach()

    def poll_sends(self) -> None:
        """Move the messages of a detached stage; this touches neither model nor shared buffers."""
        for what, message in self.exchange.poll():
            self._count_completed(what, message)

    def stop_waiting(self) -> None:
        """Give up all transfers, since the memory of every message has been filled otherwise."""
        self.exchange = Exchange(self._spec.ctx.wire, self._spec.sequence, self.index)
        self._missing_notes.clear()
        for state in self.open.values():
            state.missing = 0

    def freed_by(self, previous: StageRun) -> list[int]:
        """Return the waiting chunks that a stage with the same buffers has sent and applied."""
        grids = {one._spec.plan.stages[one.index].grid for one in (self, previous)}
        if len(grids) > 1 or self._sizes != previous._sizes:
            return []
        free = [
            index
            for index in self.waiting
            if not any(state.pending and not state.detached for state in previous.chunks[index])
        ]
        if self._device and free:
            free = self._device.in_whole_batches(free)
        copied = {state.key for i in free for state in previous.chunks[i] if state.renewed}
        self._outbox.copied |= copied
        return free

    @property
    def sent_snapshot(self) -> SentSnapshot:
        """The snapshot that a delayed stage has sent."""
        for state in self.states:
            self._coders[state.format.kind].complete_copy(state)
        return SentSnapshot.of(self._spec.note, self.states)

    def resend(self, snapshot: SentSnapshot) -> None:
        """Let ``admit`` send what a stopped job had sent."""
        self._outbox.before = snapshot.by_chunk(self.states)

    def _expected_messages(
        self, notes_in: Iterable[Message], notes_out: Iterable[Message]
    ) -> tuple[list[Expected], list[Expected]]:
        """Return all messages that this stage will receive, and all that it will send."""
        coming, going = (
            [Expected(note.peer, note.tag, note.data.nbytes) for note in notes]
            for notes in (notes_in, notes_out)
        )
        for state in self.states:
            for _, peer in state.sources:
                coming.append(Expected(peer, state.tag, state.format.nbytes))
            for peer in state.destinations:
                going.append(Expected(peer, state.tag, state.format.nbytes))
        return coming, going

    def _buffer_sizes(self) -> tuple[dict[Key, int], dict[Key, int]]:
        """Return each chunk's bytes to receive into, and to copy to if it is not sent in place."""
        incoming, outgoing, spec, states = {}, {}, self._spec, self.states
        if spec.ctx.values.device is not None:  # A batch has one slot, and is to be one copy.
            states = sorted(states, key=lambda state: state.slot)
        for state in states:
            form = state.format
            if state.sources:
                change = form.change if self._precomputes and not state.fused else 0
                incoming[state.key] = len(state.sources) * self._room(form, form.nbytes) + change
            if spec.late or (state.destinations and self._needs_room_to_send(state)):
                outgoing[state.key] = self._room(form, form.copied)
        return incoming, outgoing

    def _room(self, form: ChunkFormat, nbytes: int) -> int:
        """Return the memory for so many bytes; a GPU copies arrays at once if no gap parts them."""
        return nbytes if self._values.device and form.kind == "array" else aligned(nbytes)

    def _needs_room_to_send(self, state: ChunkState) -> bool:
        """Return whether a chunk's message has memory of its own, even if nothing changes it."""
        form = state.format
        return form.rounded or not self._values.lies_in_place(state.slot, form.place)

    def _lay_buffers(self) -> None:
        if not self._buffers_laid:  # Until now the buffers may have been another flight's.
            self._buffers.lay(*self._sizes)
            self._buffers_laid = True

    def _request(self, states: Iterable[ChunkState]) -> None:
        if states := [state for state in states if state.key not in self.open]:
            self._lay_buffers()
        if messages := [
            message for state in states for message in self._messages_to_receive(state)
        ]:
            # Predictions are adjacent at their sender too, while weights lie anywhere.
            are_predicted = self._spec.predicted and self._outbox.late
            self.exchange.receive(messages, self._spec.ctx.batch if are_predicted else 0)

    def _request_and_send(self, states: Sequence[ChunkState]) -> Final:
        """Request and send chunks whose values the host can read."""
        # Peers learn that they may send before this rank copies what it sends itself.
        self._request(states)
        self.exchange.send(
            [message for state in states for message in self._messages_to_send(state)]
        )
        for state in states:
            if state.key not in self.open:
                yield state
            elif self._outbox.applying and not state.missing:
                yield from self._apply_chunk(state)

    def _is_sent(self, state: ChunkState) -> bool:
        """Return whether the chunk needs a message, if only for this rank's own use."""
        needed = self._spec.late or self._coders[state.format.kind].needs_copy
        return needed or bool(state.destinations)

    def _messages_to_receive(self, state: ChunkState) -> list[Message]:
        if not state.sources:
            return []
        self.open[state.key] = state
        form, memory = state.format, self._buffers.incoming[state.key]
        messages: list[Message] = []
        for i, (transfer, peer) in enumerate(state.sources):
            data = memory[i * self._room(form, form.nbytes) :][: form.nbytes]
            state.received.append((transfer, self._coders[form.kind].room(state, data)))
            # Applying it needs the note of each node that the values come from.
            state.missing += 1 + (transfer.peer in self._missing_notes)
            messages.append(self._coders[form.kind].expected(state, peer, data))
        if self._precomputes and not state.fused and (form.rounded or not self._spec.predicted):
            room = memory[len(state.sources) * aligned(form.nbytes) :] if form.change else memory
            state.room = room[: form.size * form.wide.itemsize].view(form.wide)
        return messages

    def _messages_to_send(self, state: ChunkState) -> list[Message]:
        messages, coder = [], self._coders[state.format.kind]
        if self._is_sent(state):
            data, tag = self._outgoing_bytes(state), state.tag
            messages = [coder.message(state, peer, tag, data) for peer in state.destinations]
            if state.copy is not None:
                self.open[state.key] = state
            if state.in_place:
                state.missing += len(messages)
        state.pending += len(messages) + (state.key in self.open)
        return messages

    def _outgoing_bytes(self, state: ChunkState) -> Bytes:
        """Return the bytes to send: in place if nothing changes them meanwhile, else a copy."""
        if self._device and state.fetching:
            return self._device.messages.pop(state.key)
        try:
            return self._coders[state.format.kind].put(state)
        except FloatingPointError:
            raise too_large(self._applier.about(state), self._spec.ctx.wire_dtype) from None

    def _count_completed(self, what: str, message: Message) -> list[ChunkState]:
        """Count a complete message; returns the chunks that have waited for it."""
        if isinstance(message, NoteMessage):
            node = message.node
            self._missing_notes.remove(node)
            return [s for s in self.open.values() if any(t.peer == node for t, _ in s.received)]
        if not isinstance(message, ChunkMessage):
            return []
        state = message.state
        if not self._coders[state.format.kind].completed(what, message):
            return []
        state.pending -= what == "send"
        return [state] if what != "send" or state.in_place else []

    def _detach_chunk(self, state: ChunkState, transfers: Sequence[tuple[str, Message]]) -> Final:
        """Free a chunk from these transfers, unless it waits for anything else."""
        is_open = state.key in self.open
        if state.pending != len(transfers) + is_open:
            return
        if is_open and not (state.in_place and state.missing == len(transfers)):
            return
        sends = [message for what, message in transfers if what == "send"]
        self._coders[state.format.kind].detach(state, sends)
        state.detached, state.in_place, state.missing = True, False, 0
        if is_open:
            yield from self._apply_chunk(state)

    def _apply_chunk(self, state: ChunkState) -> Final:
        """Apply a chunk whose messages are complete; a GPU does so once its batch is."""
        if state.format.kind == "sparse":  # Peers need the sum, even if this node ignores it.
            self._coders["sparse"].read(state)
        if self._device and self._device.takes(state):
            yield from self._applied_by_device()
            return
        self._release(state)  # first, since applying refills only a copy that nothing waits for
        if not self._spec.ignored:
            self._applier.apply(state)
        yield self._record_applied(state)

    def _applied_by_device(self) -> Final:
        """Yield the chunks that the GPU has applied since the last call."""
        for state in self._device.applied() if self._device else ():
            self._release(state)
            yield self._record_applied(state)

    def _release(self, state: ChunkState) -> None:
        """Let a chunk's buffers no longer wait for it to be applied."""
        del self.open[state.key]
        state.pending -= 1

    def _record_applied(self, state: ChunkState) -> ChunkState:
        self._record("mixed", self._spec.sequence, self.index, state.key[1])
        return state


@dataclass(slots=True, eq=False, kw_only=True)
class NoteMessage(Message):
    """The note of a node, which every rank of a peer node gets from the rank in its place."""

    node: int


def rooms_for_notes(stage: Stage, like: Array) -> dict[int, Array]:
    """Return a buffer for the note of each node that sends; none if notes are empty."""
    nodes = stage.note_sources if like.size else ()
    return {node: np.empty_like(like) for node in nodes}


def notes_to_receive(ctx: RankContext, notes: dict[int, Array], tag: int) -> list[NoteMessage]:
    """Return a message from one rank of each of these nodes, to receive its note."""
    nodes = ctx.cluster.nodes
    return [
        NoteMessage(nodes[node][ctx.index % len(nodes[node])], tag, note.view(np.uint8), node=node)
        for node, note in notes.items()
    ]


def notes_to_send(ctx: RankContext, stage: Stage, note: Array, tag: int) -> list[Message]:
    """Return the messages with this node's note for the ranks that are paired with this one."""
    if not note.size:
        return []
    return [
        Message(peer, tag, note.view(np.uint8))
        for node in stage.note_destinations
        for place, peer in enumerate(ctx.cluster.nodes[node])
        if place % ctx.ranks == ctx.index
    ]
