"""Lets a broadcast after the first step start all ranks from the root's own weights.

Horovod's manual for TensorFlow broadcasts after the first step, which creates the variables. By
then gossip has mixed different random initializations, whose mean is too small. No rank can know
that in time without waiting. So rank 0 keeps the change D that the first round has made, and if the
broadcast shows that the replicas began apart, it takes the round back: x ← x − D.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from gossip_hvd.adapter.checks.replicas import Sketch
from gossip_hvd.adapter.checks.sampling import Floats, places_in
from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.methods.plan import WEIGHTS


class FirstMeeting:
    """The first round of one model on this rank.

    Attributes:
        start: the weights before the first step; None before it, and once nothing is left to check.
        keeps: whether this rank is to keep D, which takes the memory of the weights for one step.
    """

    def __init__(self, *, keeps: bool) -> None:
        self.start: Sketch | None = None
        self.keeps = keeps
        self._changes: dict[int, tuple[Array, Floats]] | None = None

    @property
    def involved(self) -> bool:
        """Whether ``mixing`` has anything to do."""
        return self.keeps or self._changes is not None

    @contextmanager
    def mixing(self, engine: Engine) -> Iterator[None]:
        """Around the rounds of a step."""
        first = self.keeps and self.start is not None and engine.scheduler.reductions == 1
        self.keeps, self._changes = False, None
        before = dict(_weights(engine)) if first and WEIGHTS in engine.method.writes else None
        yield
        if before is not None:
            with np.errstate(all="ignore"):
                self._changes = {
                    i: (np.subtract(now, before[i], out=before[i]), _sample(now))
                    for i, now in _weights(engine)
                }

    def before_broadcast(self, engine: Engine, ranks: Gatherer, root: int, what: str) -> bool:
        """Take the first round back if that is needed and possible, and say so; all must call."""
        self.keeps = False
        if engine.scheduler.reductions != 1:
            return False
        changes, self._changes = self._changes, None
        mine = self.start.encoded() if self.start else "", changes is not None
        every = gather_values(ranks, mine, what)
        starts = [Sketch.decoded(text) for text, _ in every if text]
        if not (every[root][1] and self.start and any(map(self.start.differs_in, starts))):
            return False
        if changes is not None and ranks.rank == root:
            _take_back(engine, changes)
        self.start = None
        return True


def _take_back(engine: Engine, changes: dict[int, tuple[Array, Floats]]) -> None:
    """x ← x − D, except in tensors that have moved by D / 2 since: the program has loaded these."""
    layout, memory = engine.ctx.layout, engine.ctx.values.memory
    for i, now in _weights(engine):
        change, mixed = changes[i]
        if 2 * np.linalg.norm(_sample(now) - mixed) < np.linalg.norm(_sample(change)):
            start = layout.offsets[i]
            memory.write(WEIGHTS, start, start + now.nbytes, (now - change).view(np.uint8))
    memory.save([WEIGHTS])


def _weights(engine: Engine) -> Iterator[tuple[int, Array]]:
    """A copy of each field that is not empty, with its index."""
    layout, memory = engine.ctx.layout, engine.ctx.values.memory
    memory.load([WEIGHTS])
    for i, (field, start) in enumerate(zip(layout.fields, layout.offsets, strict=True)):
        if field.size:
            data = np.empty(field.nbytes, np.uint8)
            memory.read(WEIGHTS, start, start + field.nbytes, data)
            yield i, data.view(dtype_of(field.dtype))


def _sample(values: Array) -> Floats:
    return values[places_in(values.size)].astype(np.float64)
