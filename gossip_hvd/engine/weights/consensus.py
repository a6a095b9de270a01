"""How far the nodes are from their mean: Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²)."""

from __future__ import annotations

import numpy as np

from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.buffer.mixing import dtype_of, minus
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS


def copy_of_weights(engine: Engine) -> PlainMemory:
    """This node's weights, apart from the model; drain first."""
    memory, nbytes = engine.ctx.values.memory, engine.ctx.layout.nbytes
    memory.load([WEIGHTS])
    copied = PlainMemory({WEIGHTS: np.empty(nbytes, np.uint8)})
    memory.read(WEIGHTS, 0, nbytes, copied[WEIGHTS])
    return copied


def mean_over_nodes(engine: Engine, memory: Memory) -> Steps:
    """Replace the weights in ``memory``, a copy of this node's, by their mean over nodes."""
    assert not engine.in_flight, "drain first: its memory is in use"
    assert not engine.pending, "drain first: peers wait for a round"
    yield from engine.rounds.mean_of(engine.ctx.on(memory), WEIGHTS, Method())


def squared_distance(engine: Engine, mean: Bytes) -> float:
    """This rank's share of ‖x − mean‖², in float64."""
    total, ctx = 0.0, engine.ctx
    for chunk in ctx.values.shard_chunks():
        with ctx.values.opened(chunk) as slots:
            common = mean[chunk.start : chunk.stop].view(dtype_of(chunk.dtype))
            apart = minus(slots[WEIGHTS], common, np.float64)
        total += float(apart @ apart)
    return total
