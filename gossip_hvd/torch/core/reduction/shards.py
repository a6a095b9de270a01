"""Says which rank of a node needs which values of the node's mean, for a reduce-scatter.

In an all-reduce between nodes each rank reads only its own shard, and all gradients are then
overwritten. So the other half of the node's all-reduce would be sent for nothing.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from gossip_hvd.engine.engine import Engine
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.host_library import devices_of

Shards = list[tuple[int, int]]
"""The runs of one tensor's values, in order: their length, and their rank's place in its node."""


def can_scatter(parameters: Sequence[torch.Tensor]) -> bool:
    """Return whether a reduce-scatter pays, which takes NCCL under ``torch.distributed``.

    Horovod's waits for the program's stream, so it could not overlap with backward.
    """
    return hasattr(horovod, "reduce_scatter_async_") and bool(devices_of(parameters).gpus)


def shards_by_name(engine: Engine) -> dict[str, Shards]:
    """Return those of each parameter of a model."""
    found: dict[str, Shards] = {}
    layout, spans = engine.layout, engine.shards
    ranges = sorted((one.start, one.stop, place) for place, own in enumerate(spans) for one in own)
    for start, stop, place in ranges:
        for index, a, b in layout.pieces(start, stop):
            field = layout.fields[index]
            found.setdefault(field.name, []).append(((b - a) // field.itemsize, place))
    return found


def shards_in(
    known: dict[str, Shards], members: Sequence[Named], tensors: Sequence[torch.Tensor]
) -> list[Shards]:
    """Return those of the tensors that stand for these gradients; none if one cannot be cut."""
    found = []
    for (name, parameter), tensor in zip(members, tensors, strict=True):
        shards = known.get(name, [])
        in_order = len(shards) == 1 or parameter.is_contiguous()  # Shards follow the memory.
        if not (in_order and tensor.numel() == sum(size for size, _ in shards) > 0):
            return []
        found.append(shards)
    return found
