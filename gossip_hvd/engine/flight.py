"""One round under way on one rank: sends and receives its chunks, mixes them, passes them on.

There are two kinds. *At once* (ATC): nothing else changes the weights meanwhile, so values are
sent from where they lie, and each chunk is mixed as soon as it is complete. *Late* (AWC): a copy of
the values is sent, and chunks are merged in difference form once the engine has called ``land``;
what they will change is computed before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.chunks import ChunkMessage, ChunkState, Key, Lane, Lowered, Posted
from gossip_hvd.engine.coders import Outbox, coders_of
from gossip_hvd.engine.gather import Gather
from gossip_hvd.engine.merging import Merging, is_plain, too_large
from gossip_hvd.engine.on_card import OnCard
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.contract import Context, Method, State
from gossip_hvd.methods.plan import SHARED_SLOTS, Round, Stage
from gossip_hvd.transport.exchange import Exchange, Message, tag_of

VERBS = {
    "receive": "waits for data from",
    "hear": "waits for the answer of",
    "send": "waits to send to",
    "tell": "waits to send to",
    "told": "waits to send to",
    "request": "waits for the request of",
}


class Flight:
    """One round of one method on one rank.

    Args:
        ctx: this rank's.
        method: mixes what arrives.
        state: the method's, before the round.
        round_: what to exchange.
        sequence: counts flights, equal on all ranks.
        late: True to merge only after ``land`` has been called.
        context: what the adapter reported, for the method's note.
        behind: a late flight that still uses the same memory; call ``follow`` until it is merged.
        again: what this flight had sent before its job was stopped; None for a new flight.
        lane: its memory; by default the first, for one flight at a time.
        held: whether chunks wait until ``admit`` is called for them.
        predicted: whether a late flight sends predictions of the values that it is merged into.
        only: the one stage that it runs, without the gather in the node; None for the whole round.

    Attributes:
        ignored: whether the weights were replaced meanwhile. Then the messages still arrive, since
            peers need theirs, but nothing is mixed.
        apart: whether the ranks of the node may have different weights, as before a broadcast of
            what one has loaded. Then none takes the others' shares.
    """

    def __init__(
        self,
        ctx: RankContext,
        method: Method,
        state: State,
        round_: Round,
        sequence: int,
        *,
        late: bool = False,
        context: Context | None = None,
        behind: Flight | None = None,
        again: Posted | None = None,
        lane: Lane | None = None,
        held: bool = False,
        predicted: bool = False,
        only: int | None = None,
    ) -> None:
        self.ctx, self.method, self.state, self.round = ctx, method, state, round_
        self.sequence, self.late, self.lane = sequence, late, lane or ctx.lanes[0]
        self.done = self.finished = self.ignored = self.apart = self._landing = False
        self.notes: dict[int, Array] = {}
        note = again.note if again else method.note(state, round_.number, context or Context())
        self.own_note, self._again = np.asarray(note, np.float64), again
        self._stage, self._behind = (only or 0) - 1, behind
        self._held, self._predicted, self._only = held, predicted, only
        self._exchange: Exchange | None = None
        self._gather: Gather | None = None
        self._copied: set[Key] = set()  # by the merge of the flight ahead
        if not only:
            ctx.record.mark("round", sequence, round_.number, round_)
        self._next_stage()
        if behind is not None:
            self.follow()

    @property
    def arrived(self) -> bool:
        """True once it is done, or all messages of a late flight are complete."""
        last = self.late and self._stage >= len(self.round.stages) - 1
        return self.done or (last and self._exchange is not None and self._exchange.done)

    @property
    def idle(self) -> bool:
        """Whether nothing will happen until more chunks are admitted."""
        return self._held and (self._exchange is None or self._exchange.idle)

    def poll(self) -> bool:
        """Poll messages and mix complete chunks; True once the flight is done."""
        if self.done:
            return True
        # Messages between nodes, then those inside the node.
        for what, message in self._exchange.poll() if self._exchange is not None else ():
            self._completed(what, message)
        if self._gather is not None:
            self._gather.poll()
        # A stage is over when all is sent and mixed; the flight, when the siblings have it too.
        complete = self._exchange is not None and self._exchange.done and not self._open
        if complete and self._mixes:
            self._next_stage()
        if self._exchange is None and (self._gather is None or self._gather.done):
            self.done = True
            if self._only != 0:
                self.ctx.record("done", self.sequence, self._stage)
        return self.done

    @property
    def held(self) -> list[Chunk]:
        """The chunks that have not been admitted."""
        return [states[0].format.place for states in self._waiting.values()]

    def admit(
        self, cells: Iterable[Chunk], read: Callable[[Chunk, Bytes], None] | None = None
    ) -> None:
        """Exchange these held chunks from now on; ``read`` gives their values, if not memory."""
        if indices := [cell.index for cell in cells]:
            self._outbox.read = read
            # What is not predicted is admitted after the step, and needs no snapshot.
            self._outbox.late = self.late and read is not None
            self._admit(indices)

    def is_done_with(self, cell: Chunk) -> bool:
        """Whether a chunk that was admitted has been sent and mixed."""
        return not any(state.pending for state in self._ours.cells[cell.index])

    def retire(self) -> bool:
        """Its engine has been deleted; returns whether to poll it to its end, since peers wait."""
        if self.late:  # It sends copies, so the tensors may be freed.
            self.ctx.values.memory = PlainMemory()
        return True

    def follow(self) -> None:
        """Exchange the chunks that the flight ahead has merged and sent, since these are final.

        So the link is not idle between two rounds, and a late chunk does not delay others. If the
        two rounds use the memory in different ways, this waits until all chunks are merged.
        """
        ahead = self._behind
        if ahead is None or self._exchange is None:
            return
        if ahead.round.stages and self._ours.lies_as(ahead._ours):
            cells = ahead._ours.cells
            free = [i for i in self._waiting if not any(s.pending for s in cells[i])]
            self._copied = {s.key for i in free for s in cells[i] if s.renewed}
            self._admit(free)
        if ahead.merged:
            self._behind = None
            self._admit_all()

    def land(self) -> None:
        """Merge a late flight: what has arrived now, the rest as it arrives."""
        assert self.late
        if self.done or self._landing:
            return
        self._landing = True
        if self.round.stages:
            self._outbox.merging = True
            for coder in self._coders.values():
                coder.land()
            self._open_gather()
            self._mix_complete()

    @property
    def merged(self) -> bool:
        """True once this rank's share is mixed; the gather in the node may still run."""
        return self.done or (self._stage >= len(self.round.stages) and self._mixes)

    @property
    def posted(self) -> Posted:
        """What a late flight of one stage has sent."""
        states = self._ours.slots if self.round.stages else []
        for state in states:
            self._coders[state.format.kind].finish(state)
        return Posted.of(self.own_note, states)

    def outstanding(self) -> list[tuple[str, Message]]:
        """Messages still under way."""
        return [e for part in (self._exchange, self._gather) if part for e in part.outstanding()]

    def moved(self) -> int:
        """A number that changes with every event."""
        return self.ctx.record.count

    def facts(self) -> Facts:
        """Who waits for whom."""
        ctx, waiting = self.ctx, self.outstanding()
        if not waiting:
            return Facts(f"{self._where}: nothing outstanding", round=self.round.number)
        # Name a message that has a segment, if there is one: notes have none.
        what, message = next((e for e in waiting if e[1].cell >= 0), waiting[0])
        stage = self.round.stages[min(self._stage, len(self.round.stages) - 1)]
        grid = ctx.grid(stage.grid)
        unit = grid.units[grid.cells[message.cell].unit] if message.cell >= 0 else "-"
        verb = VERBS[what]
        nbytes = sum(m.data.nbytes for _, m in waiting)
        record = ctx.record
        return Facts(
            f"{self._where}, stage {self._stage} ({stage.rule}), segment {unit!r}: {verb} rank "
            f"{message.peer} (node {ctx.cluster.node_of(message.peer)}); "
            f"{len(waiting)} messages outstanding ({nbytes} bytes), so far "
            f"{record.bytes_received} bytes received and {record.bytes_sent} sent",
            tuple(dict.fromkeys(m.peer for _, m in waiting)),
            self.round.number,
            unit,
            record.key,
            self.sequence,
        )

    @property
    def _where(self) -> str:
        return f"rank {self.ctx.rank} (node {self.ctx.node}), round {self.round.number}"

    @property
    def _mixes(self) -> bool:
        return self._landing or not self.late

    @property
    def _last(self) -> bool:
        return self._stage == len(self.round.stages) - 1

    def _open_gather(self) -> None:
        """Start to receive the siblings' chunks, and to send them the chunks that are final."""
        if self.ctx.siblings:
            self._gather = Gather(self.ctx, self.round, self.sequence, discards=self.apart)
            self._gather.release_all(self.round.stages[-1].grid, but=self._open.keys())

    # One stage -------------------------------------------------------------------------------

    def _next_stage(self) -> None:
        over = self._stage == self._only
        self._stage = len(self.round.stages) if over else self._stage + 1
        self._exchange = None
        self._open: dict[Key, ChunkState] = {}  # what is still to be mixed
        if self._stage >= len(self.round.stages):
            if self._gather is not None:
                self._gather.release_all(but=set())
            return
        self._prepare(self.round.stages[self._stage])
        if self._held:
            self.lane.lay(self._ours.incoming, self._ours.outgoing)
            if self._predicted and self.ctx.wire.fragment and self.ctx.wire_dtype is None:
                # With latency a later request would queue behind bulk data, and the link pause.
                self._request(sorted(self._ours.slots, key=lambda s: -s.format.place.start))
        elif self._behind is None:
            self._admit_all()
            if self._mixes and self._last:
                self._open_gather()

    def _prepare(self, stage: Stage) -> None:
        """Lower the stage to chunks and peers, and exchange the notes."""
        ctx = self.ctx
        self._early = self.late and self.method.linear and stage.rule == "mix"
        if self._predicted and ctx.wire_dtype is None:  # Its merge needs ŷ and r apart.
            self._early = False
        if ctx.sharded and ctx.wire_dtype is not None:  # The changes would take another shard.
            self._early = False
        self._ours = Lowered(ctx, stage, late=self.late, early=self._early)
        self._waiting = dict(self._ours.cells)
        # Notes travel first: the merge of a chunk needs those of its senders.
        rooms = rooms_for_notes(stage, self.own_note)
        tag = tag_of("note", self.sequence, self._stage)
        self.notes |= rooms
        self._missing_notes = set(rooms)
        notes_in = notes_to_receive(ctx, rooms, tag)
        notes_out = notes_to_send(ctx, stage, self.own_note, tag)
        self._exchange = Exchange(
            ctx.wire,
            self.sequence,
            self._stage,
            [*(m.peer for m in notes_in), *self._ours.sources],
            [*(m.peer for m in notes_out), *self._ours.destinations],
            purpose=(self.round.number, stage.rule),
            ordered=self._predicted,
            asking=ctx.asking,
            sending=ctx.sending,
            record=ctx.record,
        )
        self._exchange.receive(notes_in)
        self._exchange.send(notes_out)
        # What will write, read and mix the chunks, once they are admitted.
        plain = self._predicted or is_plain(self.method)
        instead = partial(self.method.message, self.state, self.round.number)
        self._outbox = Outbox(
            *(ctx, self._exchange, self.lane.outgoing, self.state.seed, self.round.number),
            late=self.late,
            instead=instead if stage.rule == "mix" and not plain else None,
            before=self._again.by_cell(self._ours.slots) if self._again is not None else {},
            final=self._last,
            merging=self._mixes,
        )
        self._coders = coders_of(self._outbox, self._ours.slots)
        if (card := ctx.values.card) is not None:
            self.lane.incoming.allocate = self.lane.outgoing.allocate = card.pinned
        self._merging = (Merging if card is None else OnCard)(
            *(ctx, self.method, self.state, self.round, stage),
            coders=self._coders,
            notes=self.notes,
            own_note=self.own_note,
            where=self._where,
            predicted=self._predicted,
        )

    def _admit_all(self) -> None:
        self.lane.lay(self._ours.incoming, self._ours.outgoing)
        self._admit(list(self._waiting))

    def _admit(self, indices: Sequence[int]) -> None:
        """Exchange these chunks from now on."""
        assert self._exchange is not None
        states = [state for index in indices for state in self._waiting.pop(index)]
        # Peers learn that they may send before this rank copies what it sends itself.
        self._request([state for state in states if state.key not in self._open])
        self._exchange.send([message for state in states for message in self._sends(state)])
        if self._mixes:
            self._mix_complete()

    def _request(self, states: Sequence[ChunkState]) -> None:
        assert self._exchange is not None
        self._exchange.receive([message for state in states for message in self._receives(state)])

    def _receives(self, state: ChunkState) -> list[Message]:
        if not state.sources:
            return []
        self._open[state.key] = state
        form, memory = state.format, self.lane.incoming[state.key]
        messages: list[Message] = []
        for i, (transfer, peer) in enumerate(state.sources):
            data = memory[i * form.room :][: form.nbytes]
            state.received.append((transfer, self._coders[form.kind].room(state, data)))
            # The merge needs the note of each node that the values come from.
            state.missing += 1 + (transfer.peer in self._missing_notes)
            messages.append(ChunkMessage(peer, self._tag(state), data, state.key[1], state=state))
        if self._early and (form.rounded or not self._predicted):
            room = memory[len(state.sources) * form.room :] if form.change else memory
            state.room = room[: form.size * form.wide.itemsize].view(form.wide)
        return messages

    def _sends(self, state: ChunkState) -> list[Message]:
        messages, coder = [], self._coders[state.format.kind]
        if state.destinations or self.late or coder.needs_copy:
            data, tag = self._put_out(state), self._tag(state)
            messages = [coder.message(state, peer, tag, data) for peer in state.destinations]
            if state.copy is not None:
                self._open[state.key] = state
            if state.in_place:
                state.missing += len(messages)
        state.pending += len(messages) + (state.key in self._open)
        return messages

    def _put_out(self, state: ChunkState) -> Bytes:
        """The message to send: in place if nothing changes it meanwhile, otherwise a copy."""
        merging, given = self._merging, self._outbox.read is not None
        if isinstance(merging, OnCard) and not given and merging.fetches(again=bool(self._again)):
            return merging.put_out(state, self.lane, late=self.late)
        try:
            return self._coders[state.format.kind].put(state, copied=state.key in self._copied)
        except FloatingPointError:
            raise too_large(self._merging.about(state), self.ctx.wire_dtype) from None

    def _tag(self, state: ChunkState) -> int:
        slot, index = state.key
        return tag_of("data", self.sequence, self._stage, index, SHARED_SLOTS.index(slot))

    def _completed(self, what: str, message: Message) -> None:
        """Count a complete message, and mix what waited for it only."""
        states: list[ChunkState] = []
        if isinstance(message, NoteMessage):
            node = message.node
            self._missing_notes.remove(node)
            states = [s for s in self._open.values() if any(t.peer == node for t, _ in s.received)]
        elif isinstance(message, ChunkMessage):
            state = message.state
            if not self._coders[state.format.kind].completed(what, message):
                return
            if what == "send":
                state.pending -= 1
            if what != "send" or state.in_place:
                states = [state]
        for state in states:
            state.missing -= 1
            if not state.missing:
                (self._mix if self._mixes else self._merging.prepare)(state)

    def _mix_complete(self) -> None:
        """Mix every chunk that has no missing messages."""
        for state in [state for state in self._open.values() if not state.missing]:
            self._mix(state)

    def _mix(self, state: ChunkState) -> None:
        del self._open[state.key]
        state.pending -= 1
        place = state.format.place
        if not self.ignored:
            self._merging.merge(state)
        self.ctx.record("mixed", self.sequence, self._stage, place.index)
        if self._last and self._gather is not None:
            grid = self.round.stages[self._stage].grid
            self._gather.release(grid, state.slot, place.index)


@dataclass(slots=True, eq=False, kw_only=True)
class NoteMessage(Message):
    """The note of a node, which every rank of a peer node gets from the rank in its place."""

    node: int


def rooms_for_notes(stage: Stage, like: Array) -> dict[int, Array]:
    """A buffer for the note of each node that sends, by node; none if notes are empty."""
    nodes = dict.fromkeys(t.peer for t in stage.receives) if like.size else ()
    return {node: np.empty_like(like) for node in nodes}


def notes_to_receive(ctx: RankContext, notes: dict[int, Array], tag: int) -> list[NoteMessage]:
    """A message from one rank of each of these nodes."""
    nodes = ctx.cluster.nodes
    return [
        NoteMessage(nodes[node][ctx.index % len(nodes[node])], tag, note.view(np.uint8), node=node)
        for node, note in notes.items()
    ]


def notes_to_send(ctx: RankContext, stage: Stage, note: Array, tag: int) -> list[Message]:
    """This node's note, unless it is empty, to the ranks that are paired with this one."""
    if not note.size:
        return []
    return [
        Message(peer, tag, note.view(np.uint8))
        for node in dict.fromkeys(t.peer for t in stage.sends)
        for place, peer in enumerate(ctx.cluster.nodes[node])
        if place % ctx.ranks == ctx.index
    ]
