"""Quantized gossip of values that stay on a GPU; only messages are copied to and from the host.

The protocol is that of ``RelativeCoder``, but the GPU works on batches of chunks:

    encode       when a batch is admitted
    decode       when all its messages have arrived; the answers follow
    copy rows    when all its answers have arrived, if some rows must be sent again
    difference   when the rows that it could not read have arrived too
    add          in the optimizer's step

Until then a batch keeps x̂ and each peer's values on the GPU, in float32. Waiting for a whole batch
cannot deadlock, since no message of a round waits for an answer of that round.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Protocol, cast

import numpy as np

from gossip_hvd.buffer.device import Device, Event
from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.compression.rows import ROW
from gossip_hvd.engine.arithmetic.chunks import ChunkState, cut
from gossip_hvd.engine.arithmetic.coders import EncodingCoder, Outbox, RelativeCoder, rows_in
from gossip_hvd.methods.contract import MixingFactors
from gossip_hvd.transport.exchange import Message


class BatchCodec(Protocol):
    """A relative codec for one batch in one round; rows are numbered through all its chunks.

    Methods that run *on the GPU* must be queued; their results are used once that is complete.
    """

    def encode(self, values: Any, distances: Array) -> Any:
        """On the GPU: quantize a flat tensor in which every row has ``ROW`` values, and keep x̂."""

    def write(self, encoded: Any, messages: Sequence[Bytes]) -> None:
        """Write each chunk's message, from the result of ``encode``."""

    def own_rows(self, rows: Array | None) -> Any:
        """On the GPU: copy x̂ of the rows with these indices to the host; None for all."""

    def values_in(self, copied: Any, rows: Array | None) -> Array:
        """Return the values in the result of ``own_rows`` or ``copy_to_host``, end to end."""

    def received(self, messages: Sequence[Bytes]) -> Any:
        """Prepare one peer's message of each chunk."""

    def decode(self, received: Any) -> Any:
        """On the GPU: decode and keep the next peer's values."""

    def distances(self, decoded: Any, received: Any) -> Array:
        """Return how far each row is from this node's; infinite if it could not be read."""

    def difference(self, terms: Sequence[tuple[float, Array, Array]]) -> list[Any]:
        """On the GPU: keep Σⱼ wⱼ (rⱼ − x̂); return the distances of the rows that came in full."""

    def take_change(self) -> Any:
        """Return that sum as a flat tensor like that of ``encode``."""

    def subtracted(self) -> Any:
        """On the GPU: return x̂ as that sum has it, likewise."""

    def copy_to_host(self, values: Any) -> Any:
        """On the GPU: copy one of these two to the host."""

    def release(self) -> None:
        """Free the GPU's memory."""


@dataclass(eq=False)
class QuantizedBatch:
    """Chunks that a GPU has encoded together, and how far their round is.

    Attributes:
        states: of the chunks, which have equally many sources with the same weights.
        codec: has their values.
        pieces: their addresses, cut wherever a row may be shorter than ``ROW``.
        first_rows: the number of each chunk's first row.
        messages: how many have yet to arrive.
        answers: the same for answers.
        incomplete: the chunks that wait for a message, or for rows in full.
        untaken: those that the stage has not asked to apply.
        received: for each source, its messages as the codec has prepared them.
        asked: the chunks, ranks and rows for which values have yet to be sent again.
        copying: how many copies of such rows are under way.
        difference: ends when the change is known.
        subtracted: has x̂ by then, if the step since it was sent is to be extended.
        applied: whether it has been added.
        detached: whether a receiver is late, so that no answer waits for others.
        on_host: whether the chunks' copies have x̂.
    """

    states: list[ChunkState]
    codec: BatchCodec
    pieces: list[Chunk]
    received: list[Any] = field(default_factory=list)
    asked: list[tuple[ChunkState, int, Array]] = field(default_factory=list)
    copying: int = 0
    difference: Event | None = None
    subtracted: Event | None = None
    applied: bool = False
    detached: bool = False
    on_host: bool = False

    def __post_init__(self) -> None:
        starts = accumulate((rows_in(state).count for state in self.states), initial=0)
        self.first_rows = dict(zip(self.states, starts, strict=False))
        self.messages = sum(len(state.sources) for state in self.states)
        self.answers = sum(len(state.destinations) for state in self.states)
        self.incomplete, self.untaken = set(self.states), set(self.states)


class DeviceCoder(RelativeCoder):
    """Treats the chunks that were given to ``encode`` on the GPU, and all others on the host."""

    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        self._device = cast(Device, outbox.values.device)
        self._batches: dict[ChunkState, QuantizedBatch] = {}
        self._running: deque[tuple[Event, Callable[[Any], list[ChunkState]]]] = deque()

    @property
    def busy(self) -> bool:
        """Whether messages wait for work that has been queued on the GPU."""
        return bool(self._running)

    def batch_of(self, state: ChunkState) -> QuantizedBatch | None:
        """Return a chunk's batch; None if the host has its values."""
        return self._batches.get(state)

    def poll(self) -> Iterator[ChunkState]:
        """Go on from the GPU's finished work; yield a chunk for each message read whole."""
        while self._running and self._running[0][0].done():
            event, then = self._running.popleft()
            yield from then(event.take())

    # Sending -----------------------------------------------------------------------------------

    def encode(
        self, states: list[ChunkState], messages: list[Bytes], early: Callable[[], Any] | None
    ) -> Event:
        """Start to write a batch's messages; ``early`` computes its values during backward."""
        box, first, places = self._outbox, states[0], [state.format.place for state in states]
        relative, edges = self._codec(first), box.spec.ctx.rows.edges
        quantizer = self._device.quantizer(relative, places[0].dtype)
        codec = quantizer.batch(relative.key(box.seed, box.number), [*map(rows_in, states)])
        pieces = [replace(p, start=a, stop=b) for p in places for a, b in pairwise(edges(p))]
        self._batches.update(dict.fromkeys(states, QuantizedBatch(states, codec, pieces)))
        distances = np.concatenate([self._distances.of(first.slot, place) for place in places])
        work = partial(codec.encode, distances=distances)
        event = self._device.read_rows(first.slot, pieces, ROW, work, early=early, late=box.late)
        return event.then(partial(codec.write, messages=messages))

    def complete_copy(self, state: ChunkState) -> None:
        """Copy x̂ to the host, and wait."""
        self.finish(state)
        if (batch := self.batch_of(state)) is not None and not batch.on_host:
            copied = self._device.aside(partial(batch.codec.own_rows, None)).wait()
            for one, values in zip(batch.states, _of_chunks(batch, copied), strict=True):
                cast(Array, one.copy)[...] = values
            batch.on_host = True

    def detach(self, state: ChunkState, sends: Sequence[Message]) -> None:
        """The GPU keeps x̂ until the late receiver has answered."""
        if (batch := self.batch_of(state)) is None:
            super().detach(state, sends)
            return
        EncodingCoder.detach(self, state, sends)
        batch.detached = True
        self._copy_asked_rows(batch)

    def _answered(self, state: ChunkState, peer: int, unread: Array) -> None:
        if (batch := self.batch_of(state)) is None:
            super()._answered(state, peer, unread)
            return
        batch.answers -= 1
        if unread.any():
            batch.asked.append((state, peer, unread))
            state.pending += 1
        if batch.detached or not batch.answers:
            self._copy_asked_rows(batch)

    def _copy_asked_rows(self, batch: QuantizedBatch) -> None:
        asked, batch.asked = batch.asked, []
        if not asked:
            self._release_if_done(batch)
            return
        rows = np.concatenate([batch.first_rows[s] + np.flatnonzero(u) for s, _, u in asked])

        def send(copied: Any) -> list[ChunkState]:
            sizes = [int(rows_in(state).sizes @ unread) for state, _, unread in asked]
            parts = cut(batch.codec.values_in(copied, rows), sizes)
            for (state, peer, unread), values in zip(asked, parts, strict=True):
                self._send_again(state, peer, unread, values)
                state.pending -= 1
            batch.copying -= 1
            self._release_if_done(batch)
            return []

        batch.copying += 1
        event = self._device.aside(partial(batch.codec.own_rows, rows))
        if batch.detached:  # Nothing polls the coder of a stage that its round has left.
            send(event.wait())
        else:
            self._running.append((event, send))

    # Receiving ---------------------------------------------------------------------------------

    def _try(self, state: ChunkState, peer: int, data: Bytes) -> bool:
        if (batch := self.batch_of(state)) is None:
            return super()._try(state, peer, data)
        batch.messages -= 1
        if not batch.messages:
            by_source = zip(*(one.received for one in batch.states), strict=True)
            batch.received = [batch.codec.received([m for _, m in each]) for each in by_source]
            event = self._device.aside(lambda: [*map(batch.codec.decode, batch.received)])
            self._running.append((event, partial(self._answer_batch, batch)))
        return False

    def _answer_batch(self, batch: QuantizedBatch, decoded: list[Any]) -> list[ChunkState]:
        """Answer all messages; return a chunk for each one that has been read whole."""
        counts, whole = [rows_in(state).count for state in batch.states], []
        for i, results in enumerate(zip(decoded, batch.received, strict=True)):
            parts = cut(batch.codec.distances(*results), counts)
            for state, distances in zip(batch.states, parts, strict=True):
                _, peer = state.sources[i]
                self._measured[state, peer] = distances
                whole += [state] * self._respond(state, peer, np.isinf(distances))
        return whole

    # Mixing ------------------------------------------------------------------------------------

    def start_difference(self, batch: QuantizedBatch, factors: MixingFactors) -> None:
        """Start to compute the change of a batch whose messages are complete.

        From then on a chunk has received only the rows that came in full.
        """
        terms, found = [], []
        for one in batch.states:
            self._keep_steps(one)
            one.received = []
        if factors.step:
            batch.subtracted = self._device.aside(batch.codec.subtracted)
        for i, weight in enumerate(factors.weights):
            measured, again = [], [np.empty(0, np.float32)]
            for one in batch.states:
                transfer, peer = one.sources[i]
                measured.append(self._measured.pop((one, peer)))
                if (message := self._again.pop((one, peer), None)) is not None:
                    again.append(message.data.view(np.float32))
                    one.received.append((transfer, again[-1]))
            found.append(np.concatenate(measured))
            rows = np.flatnonzero(np.isinf(found[-1]))
            terms.append((weight, rows, np.concatenate(again)))
        batch.received = []
        event = self._device.aside(partial(batch.codec.difference, terms))
        batch.difference = event.then(partial(self._keep_distances, batch, found))

    def _keep_distances(self, batch: QuantizedBatch, found: list[Array], unread: list[Any]) -> None:
        """Complete each source's distances by those of its unread rows, for ``mixed``."""
        for distances, copied in zip(found, unread, strict=True):
            if copied is not None:
                distances[np.isinf(distances)] = copied.numpy().view(np.float32)
        for state, first in batch.first_rows.items():
            self._found[state] = [one[first : first + rows_in(state).count] for one in found]

    def take_steps(self, batch: QuantizedBatch) -> Array | None:
        """Return for each row the least value of a variance; None for other slots."""
        steps = [self._steps.pop(state) for state in batch.states if state in self._steps]
        return np.concatenate(steps) if steps else None

    def copy_changes(self, batch: QuantizedBatch) -> None:
        """Give each chunk its change on the host, and what is subtracted if needed; and wait."""

        def on_host(values: Callable[[], Any]) -> Iterator[tuple[ChunkState, Array]]:
            copied = self._device.aside(lambda: batch.codec.copy_to_host(values())).wait()
            return zip(batch.states, _of_chunks(batch, copied), strict=True)

        for state, change in on_host(batch.codec.take_change) if batch.states[0].sources else ():
            state.change = change
        for state, sent in on_host(batch.subtracted.take) if batch.subtracted else ():
            state.subtracted = sent

    def applied(self, batch: QuantizedBatch) -> None:
        """Note that a batch has been mixed, or is ignored."""
        batch.applied = True
        self._release_if_done(batch)

    def _release_if_done(self, batch: QuantizedBatch) -> None:
        if batch.applied and not (batch.answers or batch.copying):
            batch.codec.release()


def _of_chunks(batch: QuantizedBatch, copied: Any) -> list[Array]:
    """Return each chunk's values, from all rows of a batch that have been copied to the host."""
    return cut(batch.codec.values_in(copied, None), [state.format.size for state in batch.states])
