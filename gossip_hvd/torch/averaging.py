"""``average_parameters``: replaces the weights on every rank by their exact mean."""

from __future__ import annotations

import torch

from gossip_hvd.adapter.registry import everywhere
from gossip_hvd.job import session
from gossip_hvd.torch.operations.tensors import array_of
from gossip_hvd.torch.training.events import trainings


def average_parameters(model: torch.nn.Module, *, buffers: bool = False) -> None:
    """Replace a model's weights by their exact mean, in place; all ranks must call this.

    Afterwards the weights are equal on all ranks, bit by bit. If a distributed optimizer trains the
    model, the mean is over nodes, also for weights that it does not train; otherwise over ranks.

    Args:
        model: the model; its parameters must have the same shapes on all ranks.
        buffers: whether to average floating-point buffers too. For the statistics of batch norm
            ``recalibrate_batch_norm`` is better.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> hvd.average_parameters(model)
    """
    current = session.current()
    parameters = list(model.parameters())
    every = trainings(everywhere(current.world, "average_parameters"))
    trainers = [one for one in every if not one.parameters.exchanged.isdisjoint(parameters)]
    exchanged = {p for one in trainers for p in one.parameters.exchanged}
    rest: list[torch.Tensor] = [p for p in parameters if p not in exchanged]
    for training in trainers:
        training.model.run(training.model.engine.average())
    rest += list(model.buffers()) if buffers else []
    current.notices.knows()
    current.notices.levels()
    weight, parts = 1.0, current.world.size
    if trainers:
        weight, parts = 1.0 / len(current.node_ranks), len(current.cluster.nodes)
    for tensor in rest:
        if tensor.is_floating_point() or tensor.is_complex():
            _average(tensor, weight, parts)


@torch.no_grad()
def _average(tensor: torch.Tensor, weight: float, parts: int) -> None:
    """tensor ← Σ weight · tensor / parts over all ranks, summed in double precision."""
    target = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    work = target.to("cpu", torch.float64, copy=True).contiguous().mul_(weight)
    flat = array_of(work)
    handle = session.current().operations.submit(
        "allreduce", None, [flat], [work.shape], [flat], awaited=True, op="sum"
    )
    handle.wait()
    target.copy_(work.div_(parts))
