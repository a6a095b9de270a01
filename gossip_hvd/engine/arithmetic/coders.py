"""Makes and reads the messages of one stage on one rank, with each chunk's codec.

A flight asks the chunk's *coder*, and knows no codec. There is one for each way to treat a message:

    Coder           it is an array of the values: sent from where they lie if possible
    EncodingCoder   it is encoded when its receiver asks for it, so while the program computes
    RelativeCoder   the same, and the receiver may fail to decode it
    MeanCoder       it belongs to a quantized all-reduce
    SparseCoder     it belongs to a sparse sum, and is decoded only when it is added
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from threading import Lock
from typing import cast

import numpy as np

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered
from gossip_hvd.buffer.numpy_compat import cast_into
from gossip_hvd.compression.codec import Codec, Side, key_of
from gossip_hvd.compression.relative import Distances, RelativeCodec, completed, raise_to
from gossip_hvd.compression.rows import Rows
from gossip_hvd.engine.arithmetic.chunks import Arena, ChunkMessage, ChunkState, Key, Kind
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.errors import NotFiniteError
from gossip_hvd.methods.contract import Slots
from gossip_hvd.methods.drift_correction import send_ahead
from gossip_hvd.methods.plan import SHARED_SLOTS, VARIANCE
from gossip_hvd.transport.exchange import Exchange, Message, tag_of
from gossip_hvd.transport.recorder import Recorder

DIVERGED = 1e12
"""No weight of a run that learns moves so far between two rounds."""


@dataclass
class Outbox:
    """What the coders of one stage share.

    Attributes:
        values: the model's, from which messages are read.
        node: this rank's.
        spec: of the round.
        exchange: carries the messages.
        arena: memory for copies.
        seed: of the job.
        number: of the round.
        instead: the method's ``message`` for a slot and unit; None if it always sends the values.
        final: whether the stage is the round's last, in which a mean sends its results.
        nan_policy: whether values that are not finite are looked for.
        distances: of the peers' values from this node's, for a relative codec.
        sharded: whether each rank of a node holds another part of the model.
        record: is told of messages that had to be sent again.
        late: whether the program changes the next chunks before they are applied.
        read: gives their values; None for those in memory.
        before: what a stopped job had sent of each chunk, and its message if that is known.
        copied: the chunks whose values the last round has left in the arena.
        applying: whether chunks are applied as they arrive.
    """

    values: Values
    node: int
    spec: RoundSpec
    exchange: Exchange
    arena: Arena
    seed: int
    number: int
    instead: Callable[[str, int, Slots], Array | None] | None
    final: bool
    nan_policy: str
    distances: Distances
    sharded: bool
    record: Recorder
    late: bool = False
    read: Callable[[Chunk, Bytes], None] | None = None
    before: Mapping[Key, tuple[Bytes, Bytes | None]] = field(default_factory=dict)
    copied: set[Key] = field(default_factory=set)
    applying: bool = False

    @cached_property
    def key(self) -> int:
        """Of the random numbers with which this node quantizes."""
        return key_of(self.seed, self.number, self.node)


class Coder:
    """For messages that are arrays of the values. Subclasses fill the empty methods."""

    needs_copy = False
    """Whether a rank needs its own quantized values even if it sends them to nobody."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox

    def put(self, state: ChunkState) -> Bytes:
        """The message of a chunk.

        Raises:
            FloatingPointError: if the wire would round a finite value to infinity.
        """
        box, form, place = self._outbox, state.format, state.format.place
        memory, other, copied = box.values.memory, self._other(state), state.key in box.copied
        lying = None if copied or box.late else memory.stretch(state.slot, place.start, place.stop)
        # From where the values lie; then they are applied only once they are sent.
        unchanged = other is None and not box.late and not form.rounded
        if unchanged and lying is not None:
            state.in_place = bool(state.sources)
            return lying
        # From a copy; if the values may differ from it, it is subtracted when they are applied.
        outgoing = box.arena.place(state.key, form.copied)[: form.copied]
        copy, message = form.parts(outgoing)
        if not unchanged:
            state.copy, state.outgoing = copy, outgoing
        if box.before:
            return self._as_before(state, copy, message)
        source = copy
        if other is not None:
            cast_into(other, out=copy)
        elif form.dtype != form.own:
            cast_into(box.values.of(state.slot, place), out=copy)
        elif form.encoded and lying is not None and box.instead is None:
            source = lying.view(form.own)  # They stay until they have been encoded.
        elif not copied:
            (box.read or partial(self._read, state.slot))(place, outgoing[: form.seen])
        self.take(state, source, message)
        return message

    def take(self, state: ChunkState, values: Array, out: Bytes, *, exact: bool = False) -> None:
        """Encode ``values`` to ``out`` later; they must stay until then.

        From then on the chunk's copy holds what receivers get; if ``exact``, and the codec can do
        that, these are the same values.
        """

    def finish(self, state: ChunkState) -> None:
        """Complete the chunk's message, and its copy unless a GPU keeps that."""
        state.fetched()

    def complete_copy(self, state: ChunkState) -> None:
        """Complete the chunk's message, and its copy on the host."""
        self.finish(state)

    def detach(self, state: ChunkState, sends: Sequence[Message]) -> None:
        """Give a chunk's unfinished sends a copy of their message, which no round will change."""
        self.finish(state)
        for i, message in enumerate(sends):
            message.data = sends[0].data if i else message.data.copy()

    def message(self, state: ChunkState, peer: int, tag: int, data: Bytes) -> Message:
        """What is sent to a peer."""
        return ChunkMessage(peer, tag, data, state.key[1], state=state)

    def expected(self, state: ChunkState, peer: int, data: Bytes) -> Message:
        """What is received from a peer, so that ``data`` holds its message in the end."""
        return ChunkMessage(peer, state.tag, data, state.key[1], state=state)

    def room(self, state: ChunkState, data: Bytes) -> Array:
        """The memory of a message that will arrive, as ``read`` takes it."""
        return data.view(state.format.dtype)

    def completed(self, what: str, message: ChunkMessage) -> bool:
        """Handle a message that is complete; True unless something must follow it."""
        return True

    def read(self, state: ChunkState) -> None:
        """Replace what has been received by the values of each source, once all are complete."""

    def mixed(self, state: ChunkState, now: Array | None) -> None:
        """A chunk that was read has been mixed into ``now``; None if that is not one array here."""

    def start_applying(self) -> None:
        """Note that chunks are applied as they arrive from now on."""

    def _read(self, slot: str, place: Chunk, out: Bytes) -> None:
        self._outbox.values.memory.read(slot, place.start, place.stop, out)

    def _other(self, state: ChunkState) -> Array | None:
        box, form = self._outbox, state.format
        if box.read and form.dtype != form.own:
            box.read(form.place, values := np.empty(form.place.nbytes, np.uint8))
            return values.view(form.own)
        if box.spec.momentum and not (box.before or state.key in box.copied):
            ahead = box.values.ahead_of(form.place)
            if state.key not in box.spec.known_steps:
                ahead[...] = 0
            return cast(Array, send_ahead(ahead, box.values.of(state.slot, form.place)))
        if box.instead is None or box.before or box.read:
            return None
        with box.values.opened(form.place) as views:
            return box.instead(state.slot, form.place.unit, views)

    def _as_before(self, state: ChunkState, copy: Array, message: Bytes) -> Bytes:
        """Put out what a stopped job had sent."""
        values, written = self._outbox.before[state.key]
        copy.view(np.uint8)[...] = values
        if written is not None:
            message[...] = written
        else:
            self.take(state, copy, message, exact=True)
        return message


class MeanCoder(Coder):
    """For a quantized all-reduce. The sender of a result takes what all others decode."""

    def put(self, state: ChunkState) -> Bytes:
        """See ``Coder``."""
        box, form, place = self._outbox, state.format, state.format.place
        message, values = box.arena[state.key][: form.nbytes], box.values
        form.codec.encode(values.of(state.slot, place), message, Side(box.key, place.start))
        if box.final:
            result = self._decoded(state, message).view(np.uint8)
            values.memory.write(state.slot, place.start, place.stop, result)
        return message

    def read(self, state: ChunkState) -> None:
        """See ``Coder``."""
        state.received = [(t, self._decoded(state, data)) for t, data in state.received]

    def _decoded(self, state: ChunkState, message: Bytes) -> Array:
        """A result goes straight to its place if possible; NumPy copies no array onto itself."""
        form, memory = state.format, self._outbox.values.memory
        direct = self._outbox.final and form.own == np.float32
        lying = memory.stretch(state.slot, form.place.start, form.place.stop) if direct else None
        side = Side(out=None if lying is None else lying.view(np.float32))
        with np.errstate(over="ignore"):  # What overflows does so on all nodes.
            return form.codec.decode(message, side).astype(form.own, copy=False)


class SparseCoder(Coder):
    """For a ``sparse_sum``. Only ``put`` of the first stage reads the model; nothing changes it."""

    needs_copy = True

    def put(self, state: ChunkState) -> Bytes:
        """This node's message; in the second stage the sum, if this node owns the chunk."""
        box, form, stage = self._outbox, state.format, self._outbox.exchange.stage
        if stage and state.sources:
            return box.arena.place(state.key, form.nbytes)[: form.nbytes]
        message = self.reserve(state)
        if box.before:
            message[...] = box.before[state.key][0]
        elif stage:
            first = box.spec.plan.stages[0]
            total = self._codec(0).summed(box.spec.messages[0, state.key], first.shares, form.size)
            form.codec.encode(total, message, Side())
        else:
            with box.values.opened(form.place) as slots, np.errstate(invalid="ignore"):
                self._select(state, message, slots)
        return message

    def reserve(self, state: ChunkState) -> Bytes:
        """Return the memory for this node's message, which the round keeps."""
        box, nbytes = self._outbox, state.format.nbytes
        state.copy = state.outgoing = message = box.arena.place(state.key, nbytes)[:nbytes]
        box.spec.messages[box.exchange.stage, state.key][box.node] = message
        return message

    def read(self, state: ChunkState) -> None:
        """Keep the messages, packed."""
        messages = self._outbox.spec.messages[self._outbox.exchange.stage, state.key]
        messages.update((transfer.peer, data) for transfer, data in state.received)

    def decoded(self, state: ChunkState) -> tuple[Array, Array]:
        """What this node has sent, and the sum that all nodes have."""
        box, size, last = self._outbox, state.format.size, self._outbox.exchange.stage
        messages, node = box.spec.messages, box.node
        sent = self._codec(0).summed({node: messages[0, state.key][node]}, (), size)
        shares = () if last else box.spec.plan.stages[0].shares
        return sent, self._codec(last).summed(messages[last, state.key], shares, size)

    def _codec(self, stage: int) -> Codec:
        return cast(Codec, self._outbox.spec.plan.stages[stage].codec)

    def _select(self, state: ChunkState, message: Bytes, slots: Slots) -> None:
        box, place = self._outbox, state.format.place
        values = box.instead(state.slot, place.unit, slots) if box.instead else None
        assert values is not None
        if box.nan_policy != "ignore" and not max(values.max(), -values.min()) < DIVERGED:
            first = int((abs(values) < DIVERGED).argmin())
            raise diverged(box.spec, place.start + first * state.format.own.itemsize)
        state.format.codec.encode(values, message, Side())


def diverged(spec: RoundSpec, address: int) -> NotFiniteError:
    """Return the error for a weight at this address whose progress is not finite, or absurd."""
    layout = spec.ctx.layout
    name = layout.fields[layout.pieces(0, address + 1)[-1][0]].name
    return NotFiniteError(
        f"{spec.where}: the weights {name!r} of this node are not finite, or have diverged. Lower "
        "compression_ratio or the learning rate; if that does not help, look at this node's data "
        "and loss."
    )


@dataclass(slots=True, eq=False, kw_only=True)
class Encoded(ChunkMessage):
    """A message that is encoded directly before it is sent."""

    coder: Coder

    def before_send(self) -> None:
        """Encode it."""
        self.coder.finish(self.state)


class EncodingCoder(Coder):
    """For gossip. A rank mixes with its values as its peers decode them, so the mean is exact."""

    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self._waiting: dict[ChunkState, tuple[Array, Bytes, Side]] = {}
        self._encoding = Lock()  # the program may save a chunk while a thread sends it

    def take(self, state: ChunkState, values: Array, out: Bytes, *, exact: bool = False) -> None:
        """See ``Coder``."""
        self._waiting[state] = values, out, Side(self._outbox.key, state.format.place.start)

    def finish(self, state: ChunkState) -> None:
        """See ``Coder``."""
        state.fetched()
        with self._encoding:
            if (waiting := self._waiting.pop(state, None)) is not None:
                codec, (values, out, side) = state.format.codec, waiting
                codec.encode(values, out, side)
                if side.own is None and state.copy is not None:
                    state.copy[...] = codec.decode(out, Side())

    def message(self, state: ChunkState, peer: int, tag: int, data: Bytes) -> Message:
        """See ``Coder``."""
        return Encoded(peer, tag, data, state.key[1], state=state, coder=self)

    def room(self, state: ChunkState, data: Bytes) -> Array:
        """Bytes."""
        return data

    def read(self, state: ChunkState) -> None:
        """See ``Coder``."""
        self.finish(state)
        for i, (transfer, data) in enumerate(state.received):
            if data.dtype == np.uint8:
                state.received[i] = transfer, state.format.codec.decode(data, Side())


@dataclass(slots=True, eq=False, kw_only=True)
class Answer(ChunkMessage):
    """One bit for each row of a message: 1 if its receiver could not decode it."""


@dataclass(slots=True, eq=False, kw_only=True)
class Again(ChunkMessage):
    """The rows that a rank could not decode, in full, end to end.

    Attributes:
        unread: for each row of the chunk, whether it is one of them.
    """

    unread: Array


class RelativeCoder(EncodingCoder):
    """For a ``RelativeCodec``, which only a node whose values are near the sender's can decode.

    The receiver tries when a message arrives, and *answers* with one bit for each row: 1 if it has
    failed. The sender keeps its values until it has all answers, and sends these rows *again*, in
    full. So nodes that are far apart cost bytes, and no value is ever wrong or mixed twice.
    """

    needs_copy = True

    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self._distances, self._exchange = outbox.distances, outbox.exchange
        self._turn = outbox.exchange.flight, outbox.exchange.stage
        self._again: dict[tuple[ChunkState, int], Again] = {}
        self._measured: dict[tuple[ChunkState, int], Array] = {}
        self._kept: dict[tuple[ChunkState, int], Array] = {}
        self._last: dict[tuple[ChunkState, int], Array] = {}
        self._found: dict[ChunkState, list[Array]] = {}
        self._steps: dict[ChunkState, Array] = {}
        self._unanswered: list[tuple[ChunkState, int, Array]] = []
        self._keys: dict[str, int] = {}

    def take(self, state: ChunkState, values: Array, out: Bytes, *, exact: bool = False) -> None:
        """For receivers as near as they are known to be now; if ``exact``, all rows go again."""
        distances = self._distances.of(state.slot, state.format.place).copy()
        if exact:
            distances[...] = np.inf
        self._waiting[state] = values, out, self._side(state, distances)

    def message(self, state: ChunkState, peer: int, tag: int, data: Bytes) -> Message:
        """The chunk's copy is kept until ``peer`` has answered."""
        state.pending += 1
        bits = np.empty(-(-rows_in(state).count // 8), np.uint8)
        self._exchange.receive_direct(
            Answer(peer, *self._about("answer", state, bits), state=state)
        )
        return super().message(state, peer, tag, data)

    def detach(self, state: ChunkState, sends: Sequence[Message]) -> None:
        """Also copy the values, since a receiver that has not answered may need them in full."""
        super().detach(state, sends)
        state.copy = self._own(state).copy()

    def completed(self, what: str, message: ChunkMessage) -> bool:
        """See ``Coder``."""
        state, peer = message.state, message.peer
        if isinstance(message, Answer):
            unread = np.unpackbits(message.data, count=rows_in(state).count).view(np.bool_)
            self._answered(state, peer, unread)
            state.pending -= 1
            return False
        if what == "reported send":
            state.pending -= 1
            return False
        if isinstance(message, Again):
            self._again[state, peer] = message
            return True
        return what == "send" or self._try(state, peer, message.data)

    def read(self, state: ChunkState) -> None:
        """See ``Coder``."""
        if state in self._found:
            return
        rows, mine, codec = rows_in(state), self._own(state), self._codec(state)
        found, dtype = self._found.setdefault(state, []), state.format.place.dtype
        assert state.outgoing is not None
        _, own = state.format.parts(state.outgoing)
        self._keep_steps(state)
        for i, (_, peer) in enumerate(state.sources):
            transfer, data = state.received[i]
            distances = self._measured.pop((state, peer))
            values = self._last.pop((state, peer), self._kept.pop((state, peer), None))
            if values is None:
                values = codec.decode(data, self._side(state, distances))
            again = self._again.pop((state, peer), None)
            if again is not None:
                values[rows.values_of(again.unread)] = again.data.view(np.float32)
                distances = completed(distances, values, mine, rows)
            found.append(distances)
            state.received[i] = transfer, codec.for_mixing(values, data, rows, dtype)
        if (subtracted := codec.for_mixing(mine, own, rows, dtype)) is not mine:
            state.subtracted = subtracted

    def _keep_steps(self, state: ChunkState) -> None:
        """For a second moment, keep each row's largest step in any of the messages."""
        if state.slot == VARIANCE:
            _, own = state.format.parts(cast(Bytes, state.outgoing))
            messages = [own, *(data for _, data in state.received)]
            self._steps[state] = self._codec(state).coarsest(messages, rows_in(state))

    def mix(self, state: ChunkState, x: Scattered, *, renews: bool) -> bool:
        """Decode the one message of a ``fused`` chunk into x; return whether x is finite.

        Afterwards the chunk has received only the rows that came in full, as all do that are not
        finite.
        """
        ((_, peer),), ((transfer, data),) = state.sources, state.received
        distances, again = self._measured.pop((state, peer)), self._again.pop((state, peer), None)
        rows = None if again is None else again.data.view(np.float32)
        state.received = [] if rows is None else [(transfer, rows)]
        self._found[state], state.renewed = [distances], renews
        side, box = self._side(state, distances), self._outbox
        mix = partial(self._codec(state).mix, data, side, rows, transfer.weight, x, renews=renews)
        if not box.spec.momentum:
            return mix()
        if not renews:
            box.spec.learned_steps.add(state.key)
        return mix(ahead=box.values.ahead_of(state.format.place), momentum=box.spec.momentum)

    def mixed(self, state: ChunkState, now: Array | None) -> None:
        """Keep a second moment above its rounding, and learn how far apart the nodes are."""
        if now is not None and (steps := self._steps.pop(state, None)) is not None:
            raise_to(now, steps, rows_in(state))
            state.renewed = False
        if found := self._found.pop(state):
            self._distances.learn(state.slot, state.format.place, found, self._codec(state).margin)

    @staticmethod
    def _codec(state: ChunkState) -> RelativeCodec:
        return cast(RelativeCodec, state.format.codec)

    def _own(self, state: ChunkState) -> Array:
        """What the peers get from this rank."""
        self.finish(state)
        assert state.copy is not None
        return state.copy

    def _measure(self, state: ChunkState, peer: int, data: Bytes) -> Array:
        """Return how far each row of a message is from this rank's; keep what that decodes."""
        self.finish(state)
        codec, room = self._codec(state), state.room
        distances = self._measured[state, peer] = np.empty(rows_in(state).count, np.float32)
        if state.fused:
            codec.measure(data, self._side(state, distances))
        elif room is not None and len(state.sources) == 1 and room.dtype == np.float32:
            # The change of the chunk will take their place.
            self._kept[state, peer] = codec.decode(data, self._side(state, distances, room))
        else:  # Usually it is mixed next; keeping more would take another shard of memory.
            self._last = {(state, peer): codec.decode(data, self._side(state, distances))}
        return distances

    def _try(self, state: ChunkState, peer: int, data: Bytes) -> bool:
        """Handle a message that has arrived; True if all its rows could be read."""
        return self._respond(state, peer, np.isinf(self._measure(state, peer, data)))

    def _respond(self, state: ChunkState, peer: int, unread: Array) -> bool:
        """Answer which rows cannot be decoded, and await them; True if there are none."""
        if self._outbox.sharded and not self._outbox.applying and unread.all():
            # In the first round this is every chunk: until they are applied it takes another shard.
            self._unanswered.append((state, peer, unread))
        else:
            self._answer(state, peer, unread)
        return not unread.any()

    def start_applying(self) -> None:
        """See ``Coder``."""
        while self._unanswered:
            self._answer(*self._unanswered.pop(0))

    def _answer(self, state: ChunkState, peer: int, unread: Array) -> None:
        if unread.any():
            count = int(rows_in(state).sizes @ unread)
            about = self._about("again", state, np.empty(4 * count, np.uint8))
            self._exchange.receive_direct(Again(peer, *about, state=state, unread=unread))
        self._exchange.send_direct(
            Message(peer, *self._about("answer", state, np.packbits(unread)))
        )

    def _answered(self, state: ChunkState, peer: int, unread: Array) -> None:
        """Handle a peer's answer, which says for each row whether it needs it in full."""
        if unread.any():
            values = self._own(state)[rows_in(state).values_of(unread)]
            self._send_again(state, peer, unread, values)

    def _send_again(self, state: ChunkState, peer: int, unread: Array, values: Array) -> None:
        self._outbox.record("fallback", *self._turn, state.key[1], peer)
        about = self._about("again", state, values.view(np.uint8))
        state.pending += 1  # All rows are sent from where they lie.
        self._exchange.send_direct(Again(peer, *about, state=state, unread=unread), reported=True)

    def _side(self, state: ChunkState, distances: Array, out: Array | None = None) -> Side:
        if (key := self._keys.get(state.slot)) is None:
            box = self._outbox
            key = self._keys[state.slot] = self._codec(state).key(box.seed, box.number)
        return Side(key, 0, state.copy, distances, out, state.format.rows)

    def _about(self, kind: str, state: ChunkState, data: Bytes) -> tuple[int, Bytes, int]:
        """A message's tag, its data and the index of its chunk."""
        slot, index = state.key
        return tag_of(kind, *self._turn, index, SHARED_SLOTS.index(slot)), data, index


def rows_in(state: ChunkState) -> Rows:
    """Return the rows of a chunk with a relative codec."""
    assert state.format.rows is not None
    return state.format.rows


CODERS: dict[Kind, type[Coder]] = {
    "array": Coder,
    "encoded": EncodingCoder,
    "relative": RelativeCoder,
    "mean": MeanCoder,
    "sparse": SparseCoder,
}


def coders_of(outbox: Outbox, states: Iterable[ChunkState]) -> dict[Kind, Coder]:
    """The coders that these chunks need, by ``ChunkFormat.kind``."""
    return {kind: CODERS[kind](outbox) for kind in {state.format.kind for state in states}}
