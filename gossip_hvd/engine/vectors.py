"""The memory of the flat vectors whose means a method's ``Reducer`` turns into a gradient."""

from __future__ import annotations

import logging
from dataclasses import replace

import numpy as np

from gossip_hvd.buffer.calm import RARE
from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.split import flat_layout
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.contract import Method, Reducer, Vector
from gossip_hvd.methods.plan import GRADIENTS

log = logging.getLogger("gossip_hvd")

BLOCKED = RARE + 20
"""The user is told when so many more rounds have waited than overlapped, beyond the warm-up."""


class Vectors:
    """The vectors of a reducer on one rank.

    Args:
        ctx: this rank's.
        reducer: says what is averaged, and when a round waits.
        name: of the method, for a warning.

    Attributes:
        values: by name.
        contexts: for each, a context whose gradients it is.
    """

    def __init__(self, ctx: RankContext, reducer: Reducer, name: str) -> None:
        self.reducer, self._name, self._rank = reducer, name, ctx.rank
        self.values: dict[str, Vector] = {}
        self.contexts: dict[str, RankContext] = {}
        self._blocked, self._warned = 0, False
        for key, (_, size) in reducer.vectors.items():
            values = np.zeros((1, size), np.float32)
            memory = PlainMemory({GRADIENTS: values[0].view(np.uint8)})
            layout = flat_layout(size)
            own = replace(ctx, layout=layout, memory=memory, wire_dtype=None, striped=False)
            self.contexts[key], (shard,) = own, own.shard
            self.values[key] = Vector(values, slice(shard.start // 4, shard.stop // 4))

    @classmethod
    def of(cls, ctx: RankContext, method: Method, timing: str, staleness: int) -> Vectors | None:
        """Those of a method with this timing; None if it has none."""
        late = method.reduces_late(timing)
        reducer = method.reducer(ctx.layout, len(ctx.cluster.nodes), staleness) if late else None
        return cls(ctx, reducer, method.name) if reducer else None

    def saved(self) -> dict[str, Bytes]:
        """See ``Reducer.saved``."""
        return self.reducer.saved(self.values)

    def count(self, *, overlaps: bool) -> None:
        """Count a round, and warn once if most have waited for all their means."""
        self._blocked = max(0, self._blocked + (-1 if overlaps else 1))
        if self._blocked > self.reducer.warm_up + BLOCKED and not (self._rank or self._warned):
            self._warned = True
            log.warning(
                "gossip_hvd: most rounds of method %r wait for the whole mean, so delayed timing "
                "saves little time. It overlaps only while each backward pass has one step, and "
                "finite gradients of the same parameters. To accumulate gradients, pass "
                "backward_passes_per_step.",
                self._name,
            )
