"""The arithmetic of a stage whose values are on a GPU, which gets its chunks in batches.

    blocking   fetch x ─► send, receive r ─► mix                    all inside the step
    backward   fetch ŷ ─► send, receive r                           during backward; mix in the step
    delayed    fetch a snapshot ─► send, receive r ─► difference    during the next step; add in it
    quantized  encode ─► send, receive ─► decode ─► difference      the same times; add in the step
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

from gossip_hvd.buffer.device import Collector, Device, Event, Sent, Terms, batches
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, dtype_of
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
from gossip_hvd.methods.contract import Method, Slots
from gossip_hvd.methods.drift_correction import AHEAD, learn_step, send_ahead
from gossip_hvd.methods.plan import DELAYED, VARIANCE, WEIGHTS, Stage
from gossip_hvd.profiling import MIX, in_range

BEYOND_FLOAT16 = 65520.0
"""The least magnitude that float16 rounds to infinity."""

Batch = list[ChunkState]


def runs_on_device(method: Method) -> bool:
    """Return whether a method's usual step works without a copy of the model on the host."""
    plain = not method.hooks and (method.linear or method.standard_mixing)
    return plain or bool(method.needs.shared)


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
        linear = self.plain or (spec.method.linear and stage.rule == "mix")
        # A second stage would take the first one's buffers while the GPU still reads them.
        self._linear = linear and len(spec.plan.stages) == 1
        self._order = {state: i for i, state in enumerate(states)}
        self._batches = [*_batches([*filter(self._applies, states)])]
        self._keeping, self._quantized = self._kept_on_device()
        self._kept: dict[ChunkState, Any] = {}
        self._coder = DeviceCoder(outbox)
        if self._quantized:
            coders["relative"] = self._coder
        others = [batch for batch in self._batches if batch[0] not in self._quantized]
        self._prepared, self._complete = Collector(others), Collector(others)
        self._due: deque[Batch] = deque()
        self._differences: dict[Key, Event] = {}

    def _kept_on_device(self) -> tuple[set[ChunkState], set[ChunkState]]:
        """Return the chunks whose sent floats the GPU keeps, and those that it quantizes.

        It needs room for all of a kind; the quantized ones have priority.
        """
        states, flights = [s for batch in self._batches for s in batch], len(self._spec.ctx.buffers)
        floats = [s for s in states if s.format.kind == "array" and self._has_copy(s)]
        coded = [s for s in states if s.format.kind == "relative"]
        needed = flights * sum((1 + len(s.sources)) * s.format.seen for s in coded)
        more, reserve = flights * sum(s.format.seen for s in floats), self._values.reserve_on_device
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
        """Whether messages wait for the GPU, other than those that it is fetching."""
        return self._coder.busy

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
            custom = bool(stage.codec_name) or (stage.rule == "mix" and not self._linear)
            on_host = custom or (self._deferred and source is None)
        if on_host or box.before:
            yield states, None
            return
        for batch in _batches(states):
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
        if quantized := self._coder.batch_of(chunk):
            self._coder.prepare(quantized, chunk)
        elif chunk not in self._prepared:
            super().prepare(chunk)
        elif chunk.room is not None:
            self._read(chunk)
            if self._spec.timing == DELAYED and (batch := self._prepared.add(chunk)):
                self._start_difference(batch)

    def apply(self, chunk: ChunkState) -> None:
        """Apply one chunk on the host; a mean replaces the values, so these are not read."""
        if self._stage.rule == "copy" and self._spec.standard:
            place, ((_, mean),) = chunk.format.place, self._read(chunk)
            self._values.memory.write(chunk.slot, place.start, place.stop, mean.view(np.uint8))
        else:
            super().apply(chunk)

    def _add_change(self, chunk: ChunkState, now: Array, change: Array, copy: Array | None) -> bool:
        """Leave the copy alone, since the GPU computes what the next round sends."""
        return super()._add_change(chunk, now, change, None)

    def takes(self, chunk: ChunkState) -> bool:
        """Take a chunk whose messages are complete, unless the host has to apply it."""
        if quantized := self._coder.batch_of(chunk):
            self._coder.prepare(quantized, chunk)
            quantized.untaken.remove(chunk)
            self._due.extend(() if quantized.untaken else [quantized.states])
            return True
        if taken := chunk in self._complete:
            self._due.extend(filter(None, [self._complete.add(chunk)]))
        return taken

    def applied(self) -> Iterator[ChunkState]:
        """Let the GPU apply the batches that are complete; yield their chunks."""
        while self._due and self._apply_batch(self._due[0]):
            for chunk in self._due.popleft():
                self._kept.pop(chunk, None)  # if the host has mixed it, or nobody
                yield chunk

    def _applies(self, chunk: ChunkState) -> bool:
        """Return whether the GPU applies this chunk."""
        if self._stage.sparse:
            return self._stage is self._spec.plan.stages[-1]
        # The GPU keeps a variance at zero or above, as ``History.apply`` does, and no more.
        is_special = chunk.slot == VARIANCE and (self._spec.standard or chunk.format.encoded)
        simple = not is_special and policy_of(self._nan_policy, chunk.slot) != "skip"
        is_linear = self._linear and simple and bool(chunk.sources)
        return is_linear and self._device.can_mix(chunk.format.place.dtype)

    @in_range(MIX)
    def _apply_batch(self, batch: Batch) -> bool:
        """Return False if it has to be tried again, since the GPU still reads the buffers."""
        first, spec = batch[0], self._spec
        if quantized := self._coder.batch_of(first):
            return self._apply_quantized(quantized)
        if spec.ignored:
            return True
        if self._stage.sparse:
            self._apply_sums(batch)
            return True
        if self._deferred:
            for chunk in batch:
                self.apply(chunk)
            return True
        if spec.timing != DELAYED:
            sent, terms = self._terms(batch)
            corrects = spec.predicted and not first.format.rounded
            event = self._device.mix(first.slot, _places(batch), sent, terms, predicted=corrects)
        elif (self._differences.get(first.key) or self._start_difference(batch)).done():
            change, verdict = self._differences.pop(first.key).result
            self._require_finite(batch, verdict)
            self._learn_steps(batch)
            event = self._device.add(first.slot, _places(batch), change)
            for chunk in batch:
                chunk.received = []  # The next round takes this memory.
        else:
            return False
        event.then(partial(self._require_finite, batch))
        for chunk in batch:
            self._coders[chunk.format.kind].mixed(chunk, None)
        return True

    def _apply_quantized(self, quantized: QuantizedBatch) -> bool:
        """Add a batch's change; return False if the GPU has yet to compute it."""
        batch, slot = quantized.states, quantized.states[0].slot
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
                self._learn_steps(batch)
                event = self._device.add(slot, quantized.pieces, quantized.codec.take_change(), ROW)
                event.then(partial(self._require_finite, batch))
                for chunk in batch:
                    self._coder.mixed(chunk, None)
        self._coder.applied(quantized)
        return True

    def _learn_steps(self, batch: Batch) -> None:
        """Let the GPU do ``_learn_step`` for a batch."""
        momentum = self._spec.momentum

        def work(slots: Slots) -> None:
            learn_step(slots[AHEAD], slots[WEIGHTS], momentum)

        if momentum:
            self._values.compute(WEIGHTS, _places(batch), work, writes=True)
            self._spec.learned_steps.update(chunk.key for chunk in batch)

    def _start_difference(self, batch: Batch) -> Event:
        event = self._device.difference(_places(batch), *self._terms(batch))
        return self._differences.setdefault(batch[0].key, event)

    def _terms(self, batch: Batch) -> tuple[Sent, Terms]:
        """Return the copies that were sent, if any are kept, and what each peer has sent."""
        by_peer = zip(*map(self._read, batch), strict=True)
        terms = [(each[0][0].weight, [values for _, values in each]) for each in by_peer]
        return [self._kept.pop(one, one.sent) for one in batch if one.sent is not None], terms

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


def _batches(states: Batch) -> Iterator[Batch]:
    def kind(state: ChunkState) -> Hashable:
        weights = () if state.format.in_mean else (t.weight for t, _ in state.sources)
        return state.slot, state.format.own, state.format.dtype, *weights

    return batches(states, lambda state: state.format.size, kind)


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
