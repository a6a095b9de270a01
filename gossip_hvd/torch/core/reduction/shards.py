"""Reduce-scatters the gradients of a node: says which rank needs which values, and starts that.

In an all-reduce between nodes each rank reads only its own shard, and all gradients are then
overwritten. So the other half of the node's all-reduce would be sent for nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from gossip_hvd.engine.engine import Engine
from gossip_hvd.failures.waits import Facts
from gossip_hvd.torch.core.operations.backend import Pending, horovod, is_done, watched
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.host_library import devices_of

Shards = list[tuple[int, int]]
"""The runs of one tensor's values, in order: their length, and their rank's place in its node."""


class Run(NamedTuple):
    """Neighbouring values of a tensor, and the place in its node of the rank that needs them."""

    place: int
    values: torch.Tensor


def can_scatter(parameters: Sequence[torch.Tensor], op: Any) -> bool:
    """Return whether a reduce-scatter pays, which takes NCCL for all these parameters.

    A bundle mostly lies in one shard. On CPUs its rank would then add up alone what all ranks
    share in an all-reduce.
    """
    devices = devices_of(parameters)
    return op in (horovod.Average, horovod.Sum) and len(devices.gpus) == len(devices.kinds)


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


def runs_in(
    known: dict[str, Shards], members: Sequence[Named], tensors: Sequence[torch.Tensor]
) -> list[Run]:
    """Cut the tensors that stand for these gradients; return nothing if one cannot be cut."""
    found: list[Run] = []
    for (name, parameter), tensor in zip(members, tensors, strict=True):
        shards = known.get(name, [])
        in_order = len(shards) == 1 or parameter.is_contiguous()  # Shards follow the memory.
        if not (in_order and tensor.numel() == sum(size for size, _ in shards) > 0):
            return []
        sizes, places = zip(*shards, strict=True)
        found += map(Run, places, torch.split(tensor.view(-1), [*sizes]))
    return found


def begin_scatter(runs: Sequence[Run], name: str, facts: Callable[[], Facts], **how: Any) -> Any:
    """Start to reduce each run in place on its rank; other ranks may be left with any values.

    Horovod cuts the rows of a tensor evenly, and gives the rest to the first ranks. So it can
    reduce a single row for the node's first rank alone, whose shard is the last in backward. For
    any other rank it would send more than its all-reduce, which therefore takes those runs.

    Args:
        runs: of one bundle.
        name: of the operation.
        facts: says who waits for whom.
        **how: the arguments of the node's all-reduce.

    Returns:
        The handle; None if an all-reduce of the whole bundle does as well.
    """
    if hasattr(horovod, "reduce_scatter_async_"):
        return horovod.reduce_scatter_async_(runs, **how)
    rows = [run.values[None] for run in runs if not run.place]
    if not rows:
        return None
    ranks = how["process_set"]
    if how["op"] == horovod.Average:  # Horovod would divide the sum, which may overflow in fp16.
        torch._foreach_div_(rows, ranks.size())
    results = [row.new_empty(0) for row in rows] if ranks.rank() else rows
    scatter = horovod.mpi_ops._grouped_reducescatter_async  # The public one allocates the results.
    handles = [scatter(rows, results, name, horovod.Sum, ranks, 1.0, 1.0)]
    if others := [run.values for run in runs if run.place]:
        handles.append(horovod.grouped_allreduce_async_(others, name=name, **how))
    return _Handles(handles, facts)


class _Handles(Pending):
    """Several operations of Horovod's that work in place, as one."""

    def __init__(self, handles: list[int], facts: Callable[[], Facts]) -> None:
        self._handles, self._facts = handles, facts

    def poll(self) -> bool:
        return all(map(is_done, self._handles))

    def synchronize(self) -> None:
        while self._handles:
            watched(self._handles.pop(0), self._facts)
