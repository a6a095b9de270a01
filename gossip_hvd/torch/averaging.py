"""``average_parameters``: replaces the weights on every rank by their exact mean."""

from __future__ import annotations

import logging
from collections import deque

import torch

from gossip_hvd.adapter.checks.checks import drifted_in_one_node
from gossip_hvd.adapter.local_parameters import warn_of_local
from gossip_hvd.adapter.registry import everywhere
from gossip_hvd.collectives.named import Handle
from gossip_hvd.job import session
from gossip_hvd.torch.operations import dtensors
from gossip_hvd.torch.operations.tensors import array_of, overwrite
from gossip_hvd.torch.training.events import trainings
from gossip_hvd.torch.training.local_parameters import local_among
from gossip_hvd.torch.training.masks import digests_of_ranks, require_equal_masks

log = logging.getLogger("gossip_hvd")

AT_ONCE = 1 << 24
"""Values that are averaged at the same time, so that tensors share their round trips."""


def average_parameters(
    model: torch.nn.Module, *, buffers: bool = False, check_masks: bool = True
) -> None:
    """Replace a model's weights by their exact mean, in place; all ranks must call this.

    Afterwards the weights are equal on all ranks, bit by bit. If a distributed optimizer trains the
    model, the mean is over nodes, also for weights that it does not train; otherwise over ranks.
    What is not trained and equal on all ranks, such as a frozen base, is not sent. Trained rows
    that have length 1 on all nodes keep it, with a warning: see ``after_mixing``.

    Parameters that a plain optimizer trains, beside those of a distributed one, are local to their
    rank, like sharded embedding tables. They stay as they are, with a warning if they differ.

    A sharded model is averaged shard by shard; then every node has the same model.

    Args:
        model: the model; its parameters must have the same shapes on all ranks.
        buffers: whether to average floating-point buffers too. For the statistics of batch norm
            ``recalibrate_batch_norm`` is better.
        check_masks: whether to compare pruning masks; the same on all ranks. Set it to False if
            a tensor of zeros and ones has the shape of a weight, but is no mask.

    Raises:
        ConfigError: on every rank, before weights change, if ranks have different pruning masks.

    Example:
        >>> model = torch.nn.Linear(3, 2)
        >>> hvd.average_parameters(model)
    """
    current = session.current()
    dtensors.reshard(model.modules())
    parameters = list(model.parameters())
    dtensors.refuse_fsdp1(parameters)
    every = trainings(everywhere(current.world, "average_parameters"))
    trainers = [one for one in every if not one.parameters.exchanged.isdisjoint(parameters)]
    exchanged = {p for one in trainers for p in one.parameters.exchanged}
    named: dict[str, torch.Tensor] = dict(model.named_parameters())
    local = digests_of_ranks(local_among(named, exchanged))
    warn_of_local(current, "average_parameters", local)
    if drifted_in_one_node(current, (one.checks for one in trainers), "average_parameters"):
        exchanged = set()
    left_alone = set[str]().union(*local)
    rest = {n: p for n, p in named.items() if p not in exchanged and n not in left_alone}
    if check_masks:
        require_equal_masks({**rest, **dict(model.named_buffers())}, {p.shape for p in parameters})
    for training in trainers:
        with training.projections.averaging(training.parameters.names):
            training.model.run(training.model.engine.average())
    rest.update(model.named_buffers() if buffers else ())
    current.notices.knows()
    current.notices.levels()
    weight, parts = 1.0, current.world.size
    if trainers:
        weight, parts = 1.0 / len(current.node_ranks), len(current.cluster.nodes)
    floats = {n: t for n, t in rest.items() if t.is_floating_point() or t.is_complex()}
    if shards := [(n, floats.pop(n)) for n in [*floats] if dtensors.is_dtensor(floats[n])]:
        dtensors.require_node_meshes("average_parameters", named.items())
        dtensors.average_shards((tensor for _, tensor in shards), "average_parameters")
    _average(_different([*floats.values()]), weight, parts)


def _different(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Those whose bits are not the same on all ranks; all must call."""
    every = digests_of_ranks({str(i): tensor for i, tensor in enumerate(tensors)})
    found = [t for i, t in enumerate(tensors) if len({one.get(str(i)) for one in every}) > 1]
    if len(found) < len(tensors) and session.current().world.rank == 0:
        log.info(
            "gossip_hvd: average_parameters: %d tensors that are not gossiped are equal on all "
            "ranks, and are not sent.",
            len(tensors) - len(found),
        )
    return found


@torch.no_grad()
def _average(tensors: list[torch.Tensor], weight: float, parts: int) -> None:
    """tensor ← Σ weight · tensor / parts over all ranks, summed in double precision."""
    under_way: deque[tuple[Handle, torch.Tensor, torch.Tensor]] = deque()
    values = 0
    for i, tensor in enumerate(tensors, 1):
        target = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
        work = target.to("cpu", torch.float64, copy=True).contiguous().mul_(weight)
        flat, submit = array_of(work), session.current().operations.submit
        handle = submit("allreduce", None, [flat], [work.shape], [flat], op="sum")
        under_way.append((handle, target, work))
        values += work.numel()
        while under_way and (values > AT_ONCE or i == len(tensors)):
            handle, target, work = under_way.popleft()
            handle.wait()
            overwrite(target, work.div_(parts).to(target.dtype))
            values -= work.numel()
