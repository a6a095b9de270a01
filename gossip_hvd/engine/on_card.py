"""The chunks of a stage whose values lie on a card: who waits for which copy, and what mixes there.

    blocking   fetch x ─► send, receive r ─► mix                  all inside the step
    delayed    fetch a snapshot ─► send, receive r ─► change      while the program computes
               add                                                inside the next step

The card knows X ← W X, and a sparse sum (``SparseCoder``).
All other arithmetic is that of ``Merging``, on a copy of the chunk.
"""

from __future__ import annotations

import math
from functools import cached_property, partial
from typing import Any

import numpy as np

from gossip_hvd.buffer.card import Card, Peak, Terms
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.chunks import Arena, ChunkState, Key
from gossip_hvd.engine.merging import Arrived, Merging, policy_of, refusal, too_large
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import VARIANCE

BEYOND_FLOAT16 = 65520.0
"""The least magnitude that float16 rounds to infinity."""


def suits_a_card(method: Method) -> bool:
    """Whether a method's usual step needs no arithmetic of its own, which the host would do."""
    plain = not method.hooks and (method.linear or method.standard_mixing)
    return plain or bool(method.needs.shared)


class OnCard(Merging):
    """Puts out and mixes the chunks of a stage on the card, as far as it can."""

    def fetches(self, *, again: bool) -> bool:
        """Whether the card makes the next message; if not, the host may now write to the arena."""
        on_host = self._stage.codec_name or (self._stage.rule == "mix" and not self._linear)
        if again or self._deferred or on_host:
            self._card.finish()  # a round that was ignored may still copy into it
            return False
        return True

    def put_out(self, chunk: ChunkState, arena: Arena) -> Bytes:
        """The chunk's message, whose copy from the card has begun."""
        wire, late = chunk.format, self._spec.late
        outgoing = arena.place(chunk.key, wire.copied)[: wire.copied]
        copy, message = wire.parts(outgoing)
        if late or wire.rounded:
            chunk.copy, chunk.outgoing = copy, outgoing
        peak = self._card.fetch(chunk.slot, wire.place, copy, late=late)
        chunk.fetching = partial(_require_range, peak, self.about(chunk))
        self._coders[wire.kind].take(chunk, copy, message)
        return message

    def prepare(self, chunk: ChunkState) -> None:
        """Begin to compute the change of a chunk whose messages are complete."""
        chunk.fetched()
        if chunk.room is None or not self._mixes(chunk):
            super().prepare(chunk)
        elif chunk.copy is not None and (arrived := self._arrived(chunk, chunk.copy)):
            self._changes[chunk.key] = self._card.change(
                chunk.format.place, chunk.copy, _terms(arrived)
            )

    def merge(self, chunk: ChunkState) -> None:
        """Begin to mix a chunk whose messages are complete; the memory's ``save`` waits for it."""
        chunk.fetched()
        place = chunk.format.place
        if self._stage.rule == "copy" and self._spec.standard:
            ((_, mean),) = self._read(chunk)
            self._ctx.values.memory.write(chunk.slot, place.start, place.stop, mean.view(np.uint8))
        elif not self._mixes(chunk):
            super().merge(chunk)
        else:
            (self._add if chunk.room is not None else self._mix)(chunk)
            self._coders[chunk.format.kind].mixed(chunk, None)

    def _mix(self, chunk: ChunkState) -> None:
        arrived = chunk.received if chunk.copy is None else self._arrived(chunk, chunk.copy)
        corrects, place = self._spec.predicted and not chunk.format.rounded, chunk.format.place
        peak = self._card.mix(chunk.slot, place, chunk.copy, _terms(arrived), predicted=corrects)
        check = self._check(chunk, peak, arrived)
        if chunk.copy is None or self._spec.method.linear:
            self._card.before_save(check)
        else:
            check()  # It may be late, and the next round about to take its memory.

    def _add(self, chunk: ChunkState) -> None:
        if chunk.key not in self._changes:
            self.prepare(chunk)
        change, peak = self._changes.pop(chunk.key)
        self._check(chunk, peak, chunk.received)()  # now, since the next round takes their memory
        peak = self._card.add(chunk.slot, chunk.format.place, change)
        self._card.before_save(self._check(chunk, peak, ()))

    def _mixes(self, chunk: ChunkState) -> bool:
        """Whether the card mixes this chunk. A variance must be kept from falling below zero."""
        simple = chunk.slot != VARIANCE and policy_of(self._ctx.nan_policy, chunk.slot) != "skip"
        return self._linear and simple and bool(chunk.received) and not self._deferred

    def _check(self, chunk: ChunkState, peak: Peak, arrived: Arrived) -> partial[None]:
        raises = policy_of(self._ctx.nan_policy, chunk.slot) == "raise"
        return partial(_require_finite, peak, raises, self.about(chunk), self._ctx.node, arrived)

    @cached_property
    def _linear(self) -> bool:
        """Whether the stage is X ← W X, and no other stage takes its memory before ``save``."""
        known = self.plain or (self._spec.method.linear and self._stage.rule == "mix")
        return known and len(self._spec.plan.stages) == 1

    @cached_property
    def _changes(self) -> dict[Key, tuple[Any, Peak]]:
        return {}

    @property
    def _card(self) -> Card:
        assert self._ctx.values.card is not None
        return self._ctx.values.card

    @property
    def _deferred(self) -> bool:
        """Whether rounds change a copy on the host at present."""
        return not isinstance(self._ctx.values.memory, Card)


def _terms(arrived: Arrived) -> Terms:
    return [(transfer.weight, values) for transfer, values in arrived]


def _require_finite(peak: Peak, raises: bool, where: str, node: int, arrived: Arrived) -> None:
    if not math.isfinite(peak()) and raises:
        raise refusal(where, node, np.empty(0), arrived)


def _require_range(peak: Peak, where: str) -> None:
    if BEYOND_FLOAT16 <= peak() < math.inf:
        raise too_large(where, "float16")
