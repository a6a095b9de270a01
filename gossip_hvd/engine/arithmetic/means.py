"""Averages gradients over all nodes, with one pass over each chunk's values at each end.

    another node's chunk    encode g ─► send ··········································► decode to g
    this node's chunk       receive ─► decode, add g, divide, encode ─► send to all ─► decode to g

The first two passes read the gradients where backward has left them, and write messages only. So
they may run during backward, and the gradients change only once the flight applies its chunks.
An exact message needs no encoding: it is sent from where the gradient lies. If backward changes a
gradient meanwhile, its mean is garbage, and all ranks discard the round (``flights/backward.py``).

A ``FusedCodec`` makes each pass over float32 tensors in one C loop. Other codecs, other dtypes and
weighted means use arrays of one chunk, with the same results. Empty blocks do not travel
(``compaction.py``).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast

import numpy as np

from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array, Scattered
from gossip_hvd.compression.codec import CODECS, FusedCodec, Side
from gossip_hvd.compression.normalized import Normalized
from gossip_hvd.engine.arithmetic.applying import ChunkApplier
from gossip_hvd.engine.arithmetic.chunks import ChunkFormat, ChunkMessage, ChunkState
from gossip_hvd.engine.arithmetic.coders import Coder, Outbox
from gossip_hvd.engine.arithmetic.compaction import Compaction
from gossip_hvd.engine.flights.spec import RoundSpec
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.profiling import MIX, in_range
from gossip_hvd.transport.exchange import Message


class GradientCoder(Coder):
    """Makes the messages of both stages: this node's gradients, and then the means."""

    def __init__(self, outbox: Outbox) -> None:
        super().__init__(outbox)
        ctx = outbox.spec.ctx
        self._compaction = Compaction(ctx.compact_sizes, outbox.exchange, ctx.rank, outbox.number)

    def message(self, state: ChunkState, peer: int, tag: int, data: Bytes) -> Message:
        """See ``Coder``."""
        if state.format.in_mean:
            data = self._compaction.to_send(state, peer, data)
        return super().message(state, peer, tag, data)

    def expected(self, state: ChunkState, peer: int, data: Bytes) -> Message:
        """See ``Coder``."""
        if state.format.in_mean:
            return self._compaction.to_receive(state, peer, data)
        return super().expected(state, peer, data)

    def completed(self, what: str, message: ChunkMessage) -> bool:
        """See ``Coder``."""
        may_be_compact = what != "send" and message.state.format.in_mean
        return not may_be_compact or self._compaction.received(message)

    def put(self, state: ChunkState) -> Bytes:
        """Return the message of a chunk; that of a mean is kept until the chunk is applied."""
        spec, form = self._outbox.spec, state.format
        if spec.ignored:  # No rank will use it, and the gradients may be gone.
            state.copy = np.zeros(form.nbytes, np.uint8)
            if form.in_mean:  # A peer that does not know this yet must be able to decode it.
                form.codec.encode(np.zeros(form.size, np.float32), state.copy, self._side(form))
            return state.copy
        own = spec.early_gradients.pop(form.place.index, self._outbox.values)
        if self._outbox.final:
            return self._mean(state, own, spec.terms.pop(form.place.index))
        if form.rounded:
            return self._encoded(state, own)
        lying = own.memory.stretch(GRADIENTS, form.place.start, form.place.stop)
        if lying is None:
            lying = self._room_for(state)
            own.memory.read(GRADIENTS, form.place.start, form.place.stop, lying)
        return lying

    def _encoded(self, state: ChunkState, own: Values) -> Bytes:
        form, message = state.format, self._room_for(state)
        if fused := _fused(form, own):
            codec, gradients = fused
            codec.encode_mean(gradients, (), message, self._side(form))
        else:
            form.codec.encode(own.of(GRADIENTS, form.place), message, self._side(form))
        return message

    def _mean(self, state: ChunkState, own: Values, terms: ChunkState) -> Bytes:
        """Return the message with the mean of this node's chunk and the received ``terms``."""
        form, box = state.format, self._outbox
        is_plain = terms.format.codec == form.codec and not box.spec.plan.stages[0].shares
        if is_plain and (fused := _fused(form, own)):
            (codec, gradients), message = fused, self._room_for(state)
            received = [data for _, data in terms.received]
            codec.encode_mean(gradients, received, message, self._side(form))
            state.copy = message
            return message
        values = {box.node: own.of(GRADIENTS, form.place)}
        side = self._side(terms.format)
        values |= {t.peer: _decoded(terms.format, data, side) for t, data in terms.received}
        if not form.rounded and box.applying and box.values.lies_in_place(GRADIENTS, form.place):
            return self._averaged(terms.format, values, box.values.of(GRADIENTS, form.place))
        spare = values[terms.received[0][0].peer]  # It is in the cache, and needed no longer.
        message = self._averaged(terms.format, values, spare)
        if form.rounded:
            message = self._room_for(state)
            form.codec.encode(spare, message, self._side(form))
        state.copy = message
        return message

    def _averaged(self, form: ChunkFormat, values: Mapping[int, Array], out: Array) -> Bytes:
        """Write the mean of each node's values to ``out``, and return its bytes."""
        shares, nodes = self._outbox.spec.plan.stages[0].shares, list(values)
        if not (form.in_mean or shares) and (first := form.place.first) is not None:
            nodes.sort(key=lambda node: (node != first, node))
        masses = [len(shares) * shares[node] for node in nodes] if shares else []
        with np.errstate(invalid="ignore"):
            mixing.mean([values[node] for node in nodes], out, masses)
        return out.view(np.uint8)

    def _room_for(self, state: ChunkState) -> Bytes:
        nbytes = state.format.nbytes
        return self._outbox.arena.place(state.key, nbytes)[:nbytes]

    def _side(self, form: ChunkFormat) -> Side:
        return side_of(self._outbox.spec, form, self._outbox.key)


class GradientMean(ChunkApplier):
    """Applies the chunks of both stages."""

    @in_range(MIX)
    def apply(self, chunk: ChunkState) -> None:
        """Keep the terms of a mean for the second stage, or write a mean to the gradients."""
        form, place, memory = chunk.format, chunk.format.place, self._values.memory
        if self._stage is self._spec.plan.stages[0]:
            self._spec.terms[place.index] = chunk
            return
        message, side = mean_message(chunk), side_of(self._spec, form)
        if fused := _fused(form, self._values):
            codec, gradients = fused
            codec.decode_into(message, gradients, side)
            return
        is_direct = form.in_mean and form.own == np.float32
        lying = memory.stretch(GRADIENTS, place.start, place.stop) if is_direct else None
        out = None if lying is None else lying.view(np.float32)
        mean = _decoded(form, message, side._replace(out=out))
        # NumPy copies no array onto itself, as when a mean was received or decoded in place.
        memory.write(GRADIENTS, place.start, place.stop, mean.view(np.uint8))


def side_of(spec: RoundSpec, form: ChunkFormat, key: int = 0) -> Side:
    """Return what the codec of a mean must know of a chunk."""
    return spec.ctx.rms.side(form.codec, form.place, key)


def mean_message(chunk: ChunkState) -> Bytes:
    """Return the message of a chunk's second stage, which this rank has received or sent."""
    return chunk.received[0][1] if chunk.copy is None else chunk.copy


def update_running_rms(spec: RoundSpec, last_stage: Sequence[ChunkState]) -> None:
    """Learn from a complete round of a normalized all-reduce; forget at a round of another kind."""
    if spec.repeats_exactly:  # The next round is quantized again.
        return
    rms, plan = spec.ctx.rms, spec.plan
    codec = CODECS.get(str(plan.stages[1].codec)) if spec.averages_gradients else None
    if not isinstance(codec, Normalized):
        rms.forget()
        return
    means = (
        (cast(Normalized, one.format.codec), one.format.place, mean_message(one))
        for one in last_stage
    )
    rms.learn(means, spec.state.seed, plan.number)


def _fused(form: ChunkFormat, values: Values) -> tuple[FusedCodec, Scattered] | None:
    """Return a chunk's codec and its tensors, if the codec's C loops can use them in place."""
    codec = form.codec
    if not (isinstance(codec, FusedCodec) and form.own == np.float32 and codec.has_loops):
        return None
    gradients = values.scattered(GRADIENTS, form.place)
    return None if gradients is None else (codec, gradients)


def _decoded(form: ChunkFormat, message: Bytes, side: Side) -> Array:
    """Return the values of a message in the gradients' dtype."""
    if not form.rounded:
        return message.view(form.own)
    with np.errstate(over="ignore"):  # What overflows does so on all nodes.
        return form.codec.decode(message, side).astype(form.own, copy=False)
