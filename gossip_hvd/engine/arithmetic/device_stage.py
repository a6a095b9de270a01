"""The arithmetic of a stage whose values are on a GPU, which gets its chunks in batches.

    blocking   fetch x ─► send, receive r ─► mix                    all inside the step
    backward   fetch ŷ ─► send, receive r                           during backward; mix in the step
    delayed    fetch a snapshot ─► send, receive r ─► difference    during the next step; add in it
    quantized  encode ─► send, receive ─► decode ─► difference      the same times; add in the step
    exact mean fetch x ─► send, receive r ─► mean ─► fetch ─► send, receive ─► store
    sparse     select, encode ─► send, receive ─► decode, apply     only messages leave the GPU

The GPU keeps ŷ, a snapshot or rounded values until they are mixed, so that only messages cross
PCIe. Without room for them, they are copied back from the message.

Only messages leave the GPU in a quantized round too (``device_coder.py``), if it has room for the
values that it must keep. Otherwise the host quantizes, with the same results.

Nothing here waits for the GPU: the stage polls its events. All other arithmetic is that of
``ChunkApplier``, on a copy of one chunk.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np

from gossip_hvd.buffer.device import WIDE, Collector, Device, Event, Sent, Terms, batches
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of, extend_step
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.rows import ROW
from gossip_hvd.engine.arithmetic.applying import (
    ChunkApplier,
    finite,
    policy_of,
    refusal,
    too_large,
)
from gossip_hvd.engine.arithmetic.chunks import ChunkState, Key, Kind
from gossip_hvd.engine.arithmetic.coders import DIVERGED, Coder, Outbox, SparseCoder, diverged
from gossip_hvd.engine.arithmetic.device_coder import DeviceCoder, QuantizedBatch
from gossip_hvd.engine.flights.backward import DeviceSource
from gossip_hvd.methods.contract import Method, MixingFactors, Slots
from gossip_hvd.methods.drift_correction import AHEAD, learn_step, send_ahead
from gossip_hvd.methods.plan import DELAYED, VARIANCE, WEIGHTS, Stage
from gossip_hvd.profiling import MIX, in_range

BEYOND_FLOAT16 = 65520.0
"""The least magnitude that float16 rounds to infinity."""

Batch = list[ChunkState]


def runs_on_device(method: Method) -> bool:
    """Return whether a method's usual step works without a copy of the model on the host."""
    plain = not method.hooks and (method.linear or method.standard_mixing)
    return plain or method.weighs_by_mass or bool(method.needs.shared)


class DeviceStage(ChunkApplier):
    """Fetches and applies the chunks of one stage on a GPU; see ``ChunkApplier`` for the arguments.

    Attributes:
        messages: those of fetched chunks that have not been sent.
    """

    def __init__(
        self,
        outbox: Outbox,
        stage: Stage,
        coders: dict[Kind, Coder],
        notes: Mapping[int, Array],
        states: Sequence[ChunkState],
    ) -> None:
        super().__init__(spec := outbox.spec, stage, coders, notes)
        self._outbox, self._device = outbox, cast(Device, self._values.device)
        self.messages: dict[Key, Bytes] = {}
        is_linear = spec.method.linear and stage.rule == "mix"
        self._has_kernels = spec.standard or spec.method.weighs_by_mass or is_linear
        self._order = {state: i for i, state in enumerate(states)}
        applied = [*filter(self._applies, states)]
        self._keeping, self._quantized = self._kept_on_device(applied)
        self._batches = [*self._in_batches(applied)]
        self._kept: dict[ChunkState, Any] = {}
        self._coder = DeviceCoder(outbox)
        if self._quantized:
            coders["relative"] = self._coder
        # A variance that the host has decoded is also raised to its rounding there.
        others = [
            batch
            for batch in self._batches
            if batch[0] not in self._quantized
            and not (batch[0].slot == VARIANCE and batch[0].format.encoded)
        ]
        self._prepared, self._complete = Collector(others), Collector(others)
        self._due: deque[Batch] = deque()
        self._differences: dict[Key, Event] = {}
        self._reading: deque[Event] = deque()

    def _kept_on_device(self, states: Batch) -> tuple[set[ChunkState], set[ChunkState]]:
        """Return the chunks whose sent floats the GPU keeps, and those that it quantizes.

        It needs room for all of a kind; the quantized ones have priority.
        """
        flights = len(self._spec.ctx.buffers)
        floats = [s for s in states if s.format.kind == "array" and self._has_copy(s)]
        coded = [s for s in states if s.format.kind == "relative"]
        own = 1 + self._spec.method.weighs_by_mass  # ``extend_step`` needs them beside the change.
        needed = flights * sum((own + len(s.sources)) * s.format.seen for s in coded)
        more = flights * own * sum(s.format.seen for s in floats)
        reserve = self._values.reserve_on_device
        keeps = bool(floats) and reserve(needed + more)
        if not (keeps or (coded and reserve(needed))):
            return set(), set()
        quantized = {
            s for s in coded if self._device.quantizer(s.format.codec, s.format.place.dtype)
        }
        return set(floats if keeps else ()), quantized

    def _has_copy(self, state: ChunkState) -> bool:
        """Return whether mixing needs what was sent, since the present values may differ."""
        return self._spec.late or state.format.rounded

    @property
    def busy(self) -> bool:
        """Whether messages or the next stage wait for the GPU, other than for a fetch."""
        return self._coder.busy or bool(self._reading)

    def decoded(self) -> Iterator[ChunkState]:
        """Yield a chunk for each of its messages that the GPU has read since the last call."""
        return self._coder.poll()

    # Sending -----------------------------------------------------------------------------------

    def fetch(
        self, states: Batch, source: DeviceSource | None
    ) -> Iterator[tuple[Batch, Event | None]]:
        """Start to copy the messages of these chunks to the host; no event where the host does."""
        stage, box = self._stage, self._outbox
        if stage.sparse:
            on_host = stage is not self._spec.plan.stages[0]
        else:
            custom = bool(stage.codec_name) or (stage.rule == "mix" and not self._has_kernels)
            on_host = custom or (self._deferred and source is None)
        if on_host or box.before:
            yield states, None
            return
        for batch in self._in_batches(states):
            ordered = sorted(batch, key=self._order.__getitem__)  # as in the buffer: few copies
            event = self._select(ordered) if stage.sparse else self._copy(ordered, source)
            for state in batch:
                state.fetching = event
            yield batch, event

    def in_whole_batches(self, indices: list[int]) -> list[int]:
        """Return these chunks, without those that share a batch with a chunk that is missing."""
        given, apart = set(indices), set[int]()
        for batch in self._batches:
            members = {state.key[1] for state in batch if state.fetching is None}
            apart |= members if members - given else set()
        return [index for index in indices if index not in apart]

    def _copy(self, batch: Batch, source: DeviceSource | None) -> Event:
        first, places, copies = batch[0], _places(batch), []
        for state in batch:
            form = state.format
            outgoing = self._outbox.arena.place(state.key, form.copied)[: form.copied]
            copy, self.messages[state.key] = form.parts(outgoing)
            if self._has_copy(state):
                state.copy, state.outgoing = copy, outgoing
            copies.append(copy)
        messages = [self.messages[state.key] for state in batch]
        early: Callable[[], Any] | None = None if source is None else partial(source.packed, places)
        if self._spec.momentum:
            early = self._weights_ahead(batch)
        if first in self._quantized:
            return self._coder.encode(batch, messages, early)
        for state, copy, message in zip(batch, copies, messages, strict=True):
            self._coders[state.format.kind].take(state, copy, message)
        kept: list[Any] | None = [] if self._keeping.issuperset(batch) else None
        if early is None:
            event = self._device.fetch(
                first.slot, places, copies, late=self._outbox.late, kept=kept
            )
        else:
            event = self._device.fetch_early(early, copies, kept)

        def fetched(peak: Any) -> None:
            if kept:
                self._kept.update(zip(batch, kept, strict=True))
                kept.clear()  # The event outlives the mixing.
            self._require_range(batch, copies, peak)

        return event.then(fetched)

    def _weights_ahead(self, batch: Batch) -> Callable[[], Any]:
        """Start to compute what ``drift_correction`` sends; return the function that takes it."""

        def clear(slots: Slots) -> None:
            slots[AHEAD][...] = 0

        def work(slots: Slots) -> Any:
            return send_ahead(slots[AHEAD], slots[WEIGHTS])

        if unknown := [state for state in batch if state.key not in self._spec.known_steps]:
            self._values.compute(WEIGHTS, _places(unknown), clear, writes=True)
        sent = self._values.compute(WEIGHTS, _places(batch), work, writes=True)
        return self._device.for_aside(sent)

    def _require_range(self, batch: Batch, copies: Sequence[Array], peak: Any) -> None:
        if BEYOND_FLOAT16 <= float(peak) < math.inf:
            first = next(s for s, copy in zip(batch, copies, strict=True) if not finite(copy))
            raise too_large(self.about(first), "float16")

    # Applying -----------------------------------------------------------------------------------

    def prepare(self, chunk: ChunkState) -> None:
        """Begin to compute the change of a chunk whose messages are complete."""
        spec = self._spec
        if self._stage.sparse:  # Its messages are no terms of a mix; ``_apply_sums`` reads them.
            return
        if quantized := self._coder.batch_of(chunk):
            quantized.incomplete.discard(chunk)
            if not quantized.incomplete and quantized.difference is None:
                self._coder.start_difference(quantized, self._factors(chunk))
        # The changes of rounded values would take one more shard of a sharded model.
        elif chunk in self._prepared and not (spec.ctx.sharded and spec.ctx.wire_dtype):
            self._read(chunk)
            is_delayed = spec.timing == DELAYED and self._stage.rule == "mix" and chunk.sources
            if is_delayed and (batch := self._prepared.add(chunk)):
                self._start_difference(batch)

    def _add_change(self, chunk: ChunkState, now: Array, change: Array, copy: Array | None) -> bool:
        """Leave the copy alone, since the GPU computes what the next round sends."""
        extend_step(now, cast(Array, chunk.sent), self._factors(chunk).step)
        return super()._add_change(chunk, now, change, None)

    def takes(self, chunk: ChunkState) -> bool:
        """Take a chunk whose messages are complete, unless the host has to apply it."""
        if quantized := self._coder.batch_of(chunk):
            self.prepare(chunk)
            quantized.untaken.remove(chunk)
            self._due.extend(() if quantized.untaken else [quantized.states])
            return True
        if taken := chunk in self._complete:
            self._due.extend(filter(None, [self._complete.add(chunk)]))
        return taken

    def applied(self) -> Iterator[ChunkState]:
        """Let the GPU apply the batches that are complete; yield their chunks."""
        while self._reading and self._reading[0].done():
            self._reading.popleft()
        while self._due and self._apply_batch(self._due[0]):
            for chunk in self._due.popleft():
                self._kept.pop(chunk, None)
                yield chunk

    def _applies(self, chunk: ChunkState) -> bool:
        """Return whether the GPU applies this chunk."""
        spec, rule = self._spec, self._stage.rule
        if self._stage.sparse:
            return self._stage is spec.plan.stages[-1]
        if not self._has_kernels or chunk.format.in_mean:
            return False
        if not (chunk.sources or (rule == "mix" and self._has_copy(chunk))):
            return False
        if rule == "copy":
            return True
        # The GPU keeps a mixed variance at zero or above, as ``History.apply`` does.
        mixes = rule == "mix" and not (chunk.slot == VARIANCE and spec.standard)
        # A job that only all-reduces compiles no kernel for its rare means.
        averages = rule == "mean" and not spec.method.needs.replicated
        skips = policy_of(self._nan_policy, chunk.slot) == "skip"
        return (mixes or averages) and not skips and self._device.can_mix(chunk.format.place.dtype)

    def _in_batches(self, states: Batch) -> Iterator[Batch]:
        """Group chunks that have the same ``_factors``.

        A GPU with room gets wide batches, unless a step would wait for their full-size messages.
        """
        spec, by_mass = self._spec, self._spec.method.weighs_by_mass

        def size(state: ChunkState) -> int:
            if self._stage.rule == "mean":  # It holds the messages of all nodes at once.
                return state.format.size * max(1, len(state.sources))
            has_room = state in self._quantized or state in self._keeping
            is_wide = has_room and (state.format.rounded or spec.timing == DELAYED)
            return state.format.size // (WIDE if is_wide else 1)

        def kind(state: ChunkState) -> Hashable:
            sources = () if state.format.in_mean else state.sources
            weights = ((t.weight, t.peer if by_mass else None) for t, _ in sources)
            is_sent = state.format.in_mean or spec.late or bool(state.destinations)
            return state.slot, state.format.own, state.format.dtype, is_sent, *weights

        return batches(states, size, kind)

    def _factors(self, chunk: ChunkState) -> MixingFactors:
        """Return those of a chunk whose peers' notes have arrived."""
        nothing = np.empty(0)
        arrival = self._arrival(chunk, nothing, [(t, nothing) for t, _ in chunk.sources])
        return self._spec.method.mixing_factors(self._spec.state, arrival)

    @in_range(MIX)
    def _apply_batch(self, batch: Batch) -> bool:
        """Return False if it has to be tried again, since the GPU still reads the buffers."""
        first = batch[0]
        if quantized := self._coder.batch_of(first):
            return self._apply_quantized(quantized)
        if self._spec.ignored:
            return True
        if self._stage.sparse:
            self._apply_sums(batch)
        elif self._deferred:
            for chunk in batch:
                self.apply(chunk)
        elif self._stage.rule == "mix":
            return self._mix_batch(batch)
        else:
            self._average_batch(batch)
        return True

    def _average_batch(self, batch: Batch) -> None:
        """Take the mean of this rank's part, or store the means of other nodes."""
        slot, places = batch[0].slot, _places(batch)
        received = [[values for _, values in chunk.received] for chunk in batch]
        if self._stage.rule == "copy":
            self._reading.append(self._device.store(slot, places, [one for (one,) in received]))
        else:
            event = self._device.mean(slot, places, received, self._factors(batch[0]).weights)
            self._watch(batch, event)

    def _mix_batch(self, batch: Batch) -> bool:
        """Mix floats, or values that the host has decoded; see ``_apply_batch``."""
        first, spec, places = batch[0], self._spec, _places(batch)
        is_delayed = spec.timing == DELAYED and bool(first.sources)
        if is_delayed:
            if not (self._differences.get(first.key) or self._start_difference(batch)).done():
                return False
            change, verdict = self._differences.pop(first.key).result
            self._require_finite(batch, verdict)
        self._learn_steps(batch)
        sent, step = self._sent(batch), self._factors(first).step
        if sent and step:
            self._device.extend_step(first.slot, places, sent, step)
        if is_delayed:
            self._watch(batch, self._device.add(first.slot, places, change))
            for chunk in batch:
                chunk.received = []  # The next round takes this memory.
        elif first.sources:
            terms, corrects = self._terms(batch), spec.predicted and not first.format.rounded
            self._watch(
                batch, self._device.mix(first.slot, places, sent, terms, predicted=corrects)
            )
        for chunk in batch:
            self._coders[chunk.format.kind].mixed(chunk, None)
        return True

    def _watch(self, batch: Batch, event: Event) -> None:
        """Check an event's verdict; a further stage waits for it, since it takes the buffers."""
        event.then(partial(self._require_finite, batch))
        if len(self._spec.plan.stages) > 1:
            self._reading.append(event)

    def _apply_quantized(self, quantized: QuantizedBatch) -> bool:
        """Add a batch's change; return False if the GPU has yet to compute it."""
        batch = quantized.states
        if not cast(Event, quantized.difference).done():
            return False
        if not self._spec.ignored:
            # A value that is not finite has come in full, and must not reach the next round.
            rows = (values for chunk in batch for _, values in chunk.received)
            self._require_finite(batch, 0.0 if all(map(finite, rows)) else math.inf)
            if self._deferred:
                self._coder.copy_changes(quantized)
                for chunk in batch:
                    self.apply(chunk)
            else:
                self._add_quantized(quantized)
        self._coder.applied(quantized)
        return True

    def _add_quantized(self, quantized: QuantizedBatch) -> None:
        batch, pieces, first = quantized.states, quantized.pieces, quantized.states[0]
        self._learn_steps(batch)
        if quantized.subtracted:
            sent = [quantized.subtracted.take()]
            self._device.extend_step(first.slot, pieces, sent, self._factors(first).step, ROW)
        if first.sources:
            change, least = quantized.codec.take_change(), self._coder.take_steps(quantized)
            self._watch(batch, self._device.add(first.slot, pieces, change, ROW, least))
        for chunk in batch:
            self._coder.mixed(chunk, None)

    def _learn_steps(self, batch: Batch) -> None:
        """Let the GPU do ``_learn_step`` for a batch."""
        momentum = self._spec.momentum

        def work(slots: Slots) -> None:
            learn_step(slots[AHEAD], slots[WEIGHTS], momentum)

        if momentum:
            self._values.compute(WEIGHTS, _places(batch), work, writes=True)
            self._spec.learned_steps.update(chunk.key for chunk in batch)

    def _start_difference(self, batch: Batch) -> Event:
        event = self._device.difference(_places(batch), self._sent(batch), self._terms(batch))
        for chunk in () if self._factors(batch[0]).step else batch:
            self._kept.pop(chunk, None)  # The change takes their room.
        return self._differences.setdefault(batch[0].key, event)

    def _sent(self, batch: Batch) -> Sent:
        """Return the copies that were sent, if any are kept."""
        for chunk in batch:
            self._read(chunk)
        return [self._kept.get(one, one.sent) for one in batch if one.sent is not None]

    def _terms(self, batch: Batch) -> Terms:
        """Return each peer's weight, and what it has sent."""
        by_peer = zip(*map(self._read, batch), strict=True)
        sent = ([values for _, values in each] for each in by_peer)
        return [*zip(self._factors(batch[0]).weights, sent, strict=True)]

    def _require_finite(self, batch: Batch, verdict: Any) -> None:
        if math.isfinite(float(verdict)) or policy_of(self._nan_policy, batch[0].slot) != "raise":
            return

        def is_finite(chunk: ChunkState) -> bool:
            own = self._values.of(chunk.slot, chunk.format.place)
            return all(map(finite, (own, *(values for _, values in chunk.received))))

        chunk = next((chunk for chunk in batch if not is_finite(chunk)), batch[0])
        raise refusal(self.about(chunk), self._node, chunk.received)

    @property
    def _deferred(self) -> bool:
        """Whether rounds change a copy on the host at present."""
        return self._values.deferred is not None

    # Sparse sums -------------------------------------------------------------------------------

    def _select(self, batch: Batch) -> Event:
        """Encode the method's ``message``; the event's callback checks and writes the bytes."""
        spec, slot, parts = self._spec, batch[0].slot, _whole_blocks_first(batch)
        codec, coder = self._codec(0, batch), cast(SparseCoder, self._coders["sparse"])
        messages = [coder.reserve(state) for state in batch]
        self.messages.update(zip((state.key for state in batch), messages, strict=True))

        def work(slots: Slots) -> Any:
            return codec.encode(spec.method.message(spec.state, spec.plan.number, slot, -1, slots))

        def finish(encoded: Any) -> None:
            peak, index = codec.write(encoded, messages)
            if self._nan_policy != "ignore" and not peak < DIVERGED:
                raise diverged(spec, _address(parts, index))

        return self._values.compute(slot, parts, work, writes=False).then(finish)

    def _apply_sums(self, batch: Batch) -> None:
        """Decode what this node has sent and the sum of all nodes, and call the method."""
        spec, node, last = self._spec, self._node, len(self._spec.plan.stages) - 1
        shares = () if last else spec.plan.stages[0].shares
        own = [spec.messages[0, state.key][node] for state in batch]
        # The sum is added up in the order of the nodes; a second stage has brought it as a whole.
        ordered = [sorted(spec.messages[last, state.key].items()) for state in batch]
        terms = [[message for _, message in each] for each in zip(*ordered, strict=True)]

        def work(slots: Slots) -> None:
            sent, codec = self._codec(0, batch).decode(own), self._codec(last, batch)
            decoded = (
                sent if i == node and not last else codec.decode(messages)
                for i, messages in enumerate(terms)
            )
            total = codec.summed(decoded, shares or [1 / len(terms)] * len(terms))
            arrival = replace(self._arrival(batch[0], sent, ()), unit=-1, received=[total])
            spec.method.apply(spec.state, arrival, slots)

        self._values.compute(batch[0].slot, _whole_blocks_first(batch), work, writes=True)

    def _codec(self, stage: int, batch: Batch) -> Any:
        sizes = [state.format.size for state in batch]
        return self._device.codec(self._spec.plan.stages[stage].codec, sizes)


def _places(batch: Batch) -> list[Chunk]:
    return [state.format.place for state in batch]


def _whole_blocks_first(batch: Batch) -> list[Chunk]:
    """Return the chunks' whole blocks, and behind them the shorter blocks that some end with."""
    block, places = BLOCK * batch[0].format.own.itemsize, _places(batch)
    ends = [(place, place.stop - place.nbytes % block) for place in places]
    parts = [replace(p, stop=end) for p, end in ends] + [replace(p, start=end) for p, end in ends]
    return [part for part in parts if part.nbytes]


def _address(parts: Sequence[Chunk], index: int) -> int:
    """Return the address of the value with this index in the flat tensor of ``parts``."""
    offset = index * dtype_of(parts[0].dtype).itemsize
    for part in parts:
        if offset < part.nbytes:
            break
        offset -= part.nbytes
    return part.start + offset
