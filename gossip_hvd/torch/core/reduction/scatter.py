"""Reduce-scatters a node's large gradients, into the slices of ``allreduce/slices.py``.

In an all-reduce between nodes each rank reads only the parts that it carries, and all gradients are
then overwritten. So the other half of the node's all-reduce would be sent for nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any, cast

import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.allreduce.slices import slice_bytes
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.engine.gradient_mean import is_all_reduce
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.methods import AllReduce, Method, RoundedAllReduce
from gossip_hvd.torch.core.device.cuda import Streams
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import horovod

SAME_IN_ALL_ROUNDS = AllReduce, RoundedAllReduce
"""Other methods, such as a schedule, may plan an all-reduce for some rounds only."""


def agree_on_slices(model: Model, *, has_nccl: bool) -> None:
    """Let a new model's nodes reduce-scatter if every rank ``has_nccl`` for it; all must call."""
    current = model.session
    is_plain = current.may_use_host and not (
        model.sharded or model.delegated or model.traits.may_gossip
    )
    if is_plain and model.traits.may_all_reduce and max(current.cluster.node_sizes) > 1:
        model.factory.sliced = all(gather_values(current.world, has_nccl, "the ranks' use of NCCL"))


class SlicedTensors:
    """Says of which tensors a model's next round reads only this rank's slice."""

    def __init__(self, model: Model) -> None:
        self._model, self._names = model, frozenset[str]()
        self._layout: Layout | None = None  # of those names
        self._all_reduce: Method | None = None  # of which every round is known to be one

    def names(self) -> frozenset[str]:
        """Return their names; the model's nodes have agreed on slices."""
        engine = self._model.engine
        if (method := engine.method) is not self._all_reduce:
            if not is_all_reduce(method, engine.plan(engine.reductions), len(engine.cluster.nodes)):
                return frozenset()
            self._all_reduce = method if type(method) in SAME_IN_ALL_ROUNDS else None
        if engine.layout is not self._layout:
            self._layout, ranks = engine.layout, len(engine.node_ranks)
            # Slices follow the memory, and the host library gets values in the order of indices.
            fields = compress(engine.layout.fields, cast(TorchMemory, engine.memory).row_major)
            self._names = frozenset(field.name for field in fields if slice_bytes(field, ranks))
        return self._names


def begin_scatter(tensors: Sequence[torch.Tensor], name: str, op: Any, ranks: Any) -> Any:
    """Start to reduce these contiguous tensors, and return the handle; they may be overwritten."""
    flat = [tensor.view(-1) for tensor in tensors]
    if op == horovod.Average and flat[0].dtype == torch.float16:  # The sum may overflow.
        torch._foreach_div_(flat, ranks.size())
        op = horovod.Sum
    return horovod.grouped_reducescatter_async(flat, name=name, op=op, process_set=ranks)


def put_slices(
    tensors: Sequence[torch.Tensor],
    results: Sequence[torch.Tensor],
    ranks: Any,
    streams: Streams | None,
) -> None:
    """Copy the results of ``begin_scatter`` into its tensors; by the side stream of ``streams``."""
    slices = [tensor.data.view(ranks.size(), -1)[ranks.rank()] for tensor in tensors]
    if streams is None:
        compat.copy_all(slices, results)
    else:
        shared = [[*map(streams.share, some)] for some in (slices, results)]
        streams.aside(lambda: compat.copy_all(*shared))
