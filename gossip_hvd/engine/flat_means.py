"""Runs a method's ``Reducer`` on one rank: averages the flat vectors that it names."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

import numpy as np

from gossip_hvd.buffer.calm import RARE
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.split import flat_layout
from gossip_hvd.engine.flight import Flight
from gossip_hvd.engine.progress import Progress, Steps
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.contract import Reducer, State, Vector
from gossip_hvd.methods.plan import GRADIENTS

log = logging.getLogger("gossip_hvd")

BLOCKED = RARE + 20
"""The user is told when so many more rounds have waited than overlapped, beyond the warm-up."""


class FlatMeans:
    """The vectors of a reducer, and their averages under way.

    Args:
        ctx: this rank's.
        reducer: says what is averaged, and when a round waits.
        progress: polls the averages that travel during the next step.
        name: of the method, for a warning.

    Attributes:
        flying: the averages that are not complete.
    """

    def __init__(self, ctx: RankContext, reducer: Reducer, progress: Progress, name: str) -> None:
        self.reducer, self._progress, self._name, self._rank = reducer, progress, name, ctx.rank
        self.flying: list[Flight] = []
        self._vectors: dict[str, Vector] = {}
        self._contexts: dict[str, RankContext] = {}
        self._blocked, self._warned = 0, False
        for key, (_, size) in reducer.vectors.items():
            values = np.zeros((1, size), np.float32)
            memory = PlainMemory({GRADIENTS: values[0].view(np.uint8)})
            own = replace(ctx, layout=flat_layout(size), memory=memory, wire_dtype=None)
            self._contexts[key] = own
            self._vectors[key] = Vector(values, slice(own.share.start // 4, own.share.stop // 4))

    def run(
        self, ctx: RankContext, state: State, number: int, sequence: Callable[[], int]
    ) -> Steps:
        """Replace the gradients in the context's memory; ``sequence`` numbers each flight."""
        memory = ctx.values.memory
        memory.load([GRADIENTS])
        for key in self.reducer.round(number, [memory], self._vectors):
            if key is None:
                yield from self.wait()
            else:
                self._start(key, state, number, sequence())
        memory.save([GRADIENTS])
        for flight in self.flying:
            self._progress.take(flight)
        self._count_blocking()

    def wait(self) -> Steps:
        """Complete all averages."""
        for flight in self.flying:
            self._progress.release(flight)
        while waiting := [flight for flight in self.flying if not flight.poll()]:
            yield waiting[0]
        self.flying.clear()

    def saved(self) -> dict[str, Bytes]:
        """See ``Reducer.saved``."""
        return self.reducer.saved(self._vectors)

    def restore(
        self, saved: dict[str, Bytes], state: State, number: int, sequence: Callable[[], int]
    ) -> None:
        """Go on before round ``number``, and send again what was under way; all ranks must call."""
        for key in self.reducer.restore(saved, self._vectors):
            if number:
                self._progress.take(self._start(key, state, number - 1, sequence()))

    def _start(self, key: str, state: State, number: int, sequence: int) -> Flight:
        ctx, (method, _) = self._contexts[key], self.reducer.vectors[key]
        plan = method.plan(state, number, ctx.node)
        self.flying.append(Flight(ctx, method, state, plan, sequence))
        return self.flying[-1]

    def _count_blocking(self) -> None:
        self._blocked = max(0, self._blocked + (-1 if self.flying else 1))
        if self._blocked > self.reducer.warm_up + BLOCKED and not (self._rank or self._warned):
            self._warned = True
            log.warning(
                "gossip_hvd: most rounds of method %r wait for the whole mean, so delayed timing "
                "saves little time. It overlaps only while each backward pass has one step, and "
                "finite gradients of the same parameters. To accumulate gradients, pass "
                "backward_passes_per_step.",
                self._name,
            )
