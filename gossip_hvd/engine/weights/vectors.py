"""The memory of the flat vectors whose means a method's ``Reducer`` turns into a gradient."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from gossip_hvd.buffer.memory import Bytes, PlainMemory
from gossip_hvd.buffer.split import flat_layout
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.contract import Method, Reducer, Vector
from gossip_hvd.methods.plan import GRADIENTS


class Vectors:
    """The vectors of a reducer on one rank.

    Args:
        ctx: this rank's.
        reducer: says what is averaged, and when a round waits.

    Attributes:
        values: by name.
        contexts: for each, a context whose gradients it is.
    """

    def __init__(self, ctx: RankContext, reducer: Reducer) -> None:
        self.reducer = reducer
        self.values: dict[str, Vector] = {}
        self.contexts: dict[str, RankContext] = {}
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
        return cls(ctx, reducer) if reducer else None

    def saved(self) -> dict[str, Bytes]:
        """See ``Reducer.saved``."""
        return self.reducer.saved(self.values)
