"""How far the nodes are from their mean: Ξ = √((1/n) Σᵢ ‖xᵢ − x̄‖²)."""

from __future__ import annotations

from copy import copy

import numpy as np

from gossip_hvd.buffer.memory import Bytes, Memory, PlainMemory
from gossip_hvd.buffer.mixing import dtype_of, minus
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.progress import Steps
from gossip_hvd.engine.values import Values
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.plan import WEIGHTS


def copy_of_weights(engine: Engine) -> PlainMemory:
    """This node's weights, apart from the model; drain first."""
    memory, nbytes = engine.seat.values.memory, engine.seat.layout.nbytes
    memory.load([WEIGHTS])
    copied = PlainMemory({WEIGHTS: np.empty(nbytes, np.uint8)})
    memory.read(WEIGHTS, 0, nbytes, copied[WEIGHTS])
    return copied


def mean_over_nodes(engine: Engine, memory: Memory) -> Steps:
    """Replace the weights in ``memory``, a copy of this node's, by their mean over nodes."""
    assert not engine.in_flight, "drain first: its memory is in use"
    assert not engine.owed, "drain first: peers wait for a round"
    seat = copy(engine.seat)
    seat.values = Values(memory, seat.layout, seat.share)
    yield from engine.mean_of(seat, WEIGHTS, Method())


def squared_distance(engine: Engine, mean: Bytes) -> float:
    """This rank's share of ‖x − mean‖², in float64."""
    total, seat = 0.0, engine.seat
    for cell in seat.values.shard_chunks():
        with seat.values.opened(cell) as slots:
            common = mean[cell.start : cell.stop].view(dtype_of(cell.dtype))
            apart = minus(slots[WEIGHTS], common, np.float64)
        total += float(apart @ apart)
    return total
