"""A quantized mean of gradients that stay on a GPU; only messages are copied to and from the host.

The passes are those of ``means.py``, but the GPU works on batches of chunks:

    encode       other nodes' chunks, when they are admitted
    keep         a copy of this node's chunks, at the same time
    average      when all messages for a kept batch have arrived; its means are sent together
    decode       into the gradients, once the flight applies its chunks

The messages have the host's bits, so each rank decides alone, in every round, where it computes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Protocol, cast

from gossip_hvd.buffer.device import Collector, Device, Event, batches
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.compression.codec import Side
from gossip_hvd.engine.arithmetic.chunks import ChunkState, Kind
from gossip_hvd.engine.arithmetic.coders import Coder, Outbox
from gossip_hvd.engine.arithmetic.device_stage import Batch, DeviceStage
from gossip_hvd.engine.arithmetic.means import mean_message, side_of
from gossip_hvd.engine.flights.backward import DeviceSource
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.methods.plan import GRADIENTS, Stage
from gossip_hvd.profiling import MIX, in_range


class MeanBatchCodec(Protocol):
    """The codec of a mean for one batch. Methods that run *on the GPU* must be queued."""

    def encode(
        self, values: Any, received: Sequence[Sequence[Bytes]], sides: Sequence[Side]
    ) -> Any:
        """On the GPU: quantize the mean of a flat tensor and of some nodes' messages, if any."""

    def write(self, encoded: Any, messages: Sequence[Bytes], sides: Sequence[Side]) -> None:
        """Write each chunk's message, from the result of ``encode``."""

    def decode(self, messages: Sequence[Bytes], sides: Sequence[Side]) -> Any:
        """On the GPU: return the values of one message for each chunk, as a flat tensor."""


def averages_on_device(spec: RoundSpec) -> bool:
    """Return whether the GPU can compute this mean of gradients, and reserve its memory if so."""
    ctx, (there, back) = spec.ctx, spec.plan.stages
    if not there.codec_name or there.codec_name != back.codec_name or there.shares or ctx.spread:
        return False
    own = ctx.carried(there, ctx.node, GRADIENTS)
    if not ctx.values.reserve_on_device(max(1, sum(form.place.nbytes for form in own))):
        return False
    forms = (form for unit in range(len(ctx.nodes)) for form in ctx.carried(there, unit, GRADIENTS))
    codecs = {form.place.dtype: form.codec for form in forms}
    device = cast(Device, ctx.values.device)
    return all(device.quantizer(codec, dtype) for dtype, codec in codecs.items())


class DeviceMean(DeviceStage):
    """Either stage of the mean; see ``DeviceStage`` for the methods."""

    def __init__(
        self, outbox: Outbox, stage: Stage, coders: dict[Kind, Coder], states: Sequence[ChunkState]
    ) -> None:
        super().__init__(outbox, stage, coders, {}, ())
        self._complete = Collector(_batches(states) if outbox.final else ())

    def keep(self, states: Batch, source: DeviceSource | None) -> None:
        """Start to copy this node's chunks, which backward may free before they are averaged."""
        if self._outbox.final or self._spec.ignored:
            return
        for batch in _batches(states):
            self._complete.expect(batch)
            kept = self._read_gradients(batch, lambda values: values, source, late=True)
            indices = [state.key[1] for state in batch]
            self._spec.kept_on_device.update(dict.fromkeys(indices, (indices, kept)))

    def fetch(
        self, states: Batch, source: DeviceSource | None
    ) -> Iterator[tuple[Batch, Event | None]]:
        """Start to write the messages of other nodes' chunks, or the means of this node's."""
        if self._spec.ignored:
            yield states, None
        elif self._outbox.final:
            yield from self._fetch_means(states)
        else:
            for batch in _batches(states):
                codec, sides = self._codec_of(batch), self._sides(batch)
                encode = partial(codec.encode, received=(), sides=sides)
                event = self._read_gradients(batch, encode, source, late=False)
                messages = self._reserve(batch, event)
                yield batch, event.then(partial(codec.write, messages=messages, sides=sides))

    def _fetch_means(self, states: Batch) -> Iterator[tuple[Batch, Event]]:
        spec, by_index = self._spec, {state.key[1]: state for state in states}
        while by_index:
            indices, kept = spec.kept_on_device[next(iter(by_index))]
            batch = [by_index.pop(index) for index in indices]
            terms = [spec.terms.pop(index).received for index in indices]
            received = [[data for _, data in of_node] for of_node in zip(*terms, strict=True)]
            codec, sides = self._codec_of(batch), self._sides(batch)
            encode = partial(codec.encode, kept.take(), received, sides)
            event = self._device.aside(encode)
            messages = self._reserve(batch, event)
            for state, message in zip(batch, messages, strict=True):
                state.copy = message
            yield batch, event.then(partial(codec.write, messages=messages, sides=sides))

    @property
    def busy(self) -> bool:
        """Whether means wait for the copy of this node's chunks."""
        return bool(self._due)

    @in_range(MIX)
    def _apply_batch(self, batch: Batch) -> bool:
        """Pass a batch on to the second stage once it is kept, or decode its means."""
        spec = self._spec
        if not self._outbox.final:
            spec.terms.update((state.key[1], state) for state in batch)
            return spec.kept_on_device[batch[0].key[1]][1].done()
        if not spec.ignored:
            means = [*map(mean_message, batch)]
            decode = partial(self._codec_of(batch).decode, means, self._sides(batch))
            self._device.assign(GRADIENTS, [state.format.place for state in batch], decode)
        return True

    def _read_gradients(
        self, batch: Batch, work: Any, source: DeviceSource | None, *, late: bool
    ) -> Event:
        places = [state.format.place for state in batch]
        early = None if source is None else partial(source.packed, places)
        return self._device.read_rows(GRADIENTS, places, 1, work, early=early, late=late)

    def _reserve(self, batch: Batch, event: Event) -> list[Bytes]:
        """Return the memory of the messages that are written when this event ends."""
        for state in batch:
            self.messages[state.key] = self._outbox.arena[state.key][: state.format.nbytes]
            state.fetching = event
        return [self.messages[state.key] for state in batch]

    def _codec_of(self, batch: Batch) -> MeanBatchCodec:
        form = batch[0].format
        quantizer = self._device.quantizer(form.codec, form.place.dtype)
        return cast(MeanBatchCodec, quantizer.batch([state.format.size for state in batch]))

    def _sides(self, batch: Batch) -> list[Side]:
        return [side_of(self._spec, state.format, self._outbox.key) for state in batch]


def _batches(states: Iterable[ChunkState]) -> Iterator[Batch]:
    """Group chunks by dtype, each batch in the order of its addresses."""
    for batch in batches(states, lambda state: state.format.size, lambda state: state.format.own):
        yield sorted(batch, key=lambda state: state.format.place.start)
