"""``average_parameters``: replaces the weights on every rank by their exact mean."""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Mapping

import torch

from gossip_hvd.adapter.registry import everywhere
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.operations.tensors import array_of
from gossip_hvd.torch.training.events import trainings

log = logging.getLogger("gossip_hvd")


def average_parameters(
    model: torch.nn.Module, *, buffers: bool = False, check_masks: bool = True
) -> None:
    """Replace a model's weights by their exact mean, in place; all ranks must call this.

    Afterwards the weights are equal on all ranks, bit by bit. If a distributed optimizer trains the
    model, the mean is over nodes, also for weights that it does not train; otherwise over ranks.
    What is not trained and equal on all ranks, such as a frozen base, is not sent.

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
    parameters = list(model.parameters())
    every = trainings(everywhere(current.world, "average_parameters"))
    trainers = [one for one in every if not one.parameters.exchanged.isdisjoint(parameters)]
    exchanged = {p for one in trainers for p in one.parameters.exchanged}
    rest: dict[str, torch.Tensor] = {
        n: p for n, p in model.named_parameters() if p not in exchanged
    }
    if check_masks:
        _require_equal_masks({**rest, **dict(model.named_buffers())}, {p.shape for p in parameters})
    for training in trainers:
        training.model.run(training.model.engine.average())
    rest.update(model.named_buffers() if buffers else ())
    current.notices.knows()
    current.notices.levels()
    weight, parts = 1.0, current.world.size
    if trainers:
        weight, parts = 1.0 / len(current.node_ranks), len(current.cluster.nodes)
    for tensor in _different([t for t in rest.values() if t.is_floating_point() or t.is_complex()]):
        _average(tensor, weight, parts)


def _require_equal_masks(tensors: Mapping[str, torch.Tensor], shapes: set[torch.Size]) -> None:
    """Refuse masks that differ: tensors of zeros and ones that have the shape of a parameter."""
    every = _gathered(
        {n: _digest(t) for n, t in tensors.items() if t.shape in shapes and _is_mask(n, t)}
    )
    for rank, masks in enumerate(every):
        if differing := masks.items() ^ every[0].items():
            raise ConfigError(
                f"average_parameters: rank {rank} and rank 0 differ in the mask "
                f"{min(differing)[0]!r}, and the mean of models that were pruned differently is "
                "no pruned model. Call hvd.average_parameters(model) before you prune, or take one "
                "rank's masks: hvd.broadcast_parameters(model.named_buffers(), root_rank=0). "
                "If it is no mask, pass check_masks=False."
            )


def _is_mask(name: str, tensor: torch.Tensor) -> bool:
    if tensor.dim() < 2 and not name.endswith("_mask"):  # as PyTorch names them
        return False  # Flags or counts, one for each class say, have the shape of a bias.
    if tensor.layout != torch.strided or tensor.is_quantized or tensor.is_meta:
        return False
    ones = int((tensor == 1).count_nonzero())
    return 0 < ones < tensor.numel() and ones == int((tensor != 0).count_nonzero())


def _different(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Those whose bits are not the same on all ranks; all must call."""
    every = _gathered({str(i): _digest(tensor) for i, tensor in enumerate(tensors)})
    found = [t for i, t in enumerate(tensors) if len({one.get(str(i)) for one in every}) > 1]
    if len(found) < len(tensors) and session.current().world.rank == 0:
        log.info(
            "gossip_hvd: average_parameters: %d tensors that are not gossiped are equal on all "
            "ranks, and are not sent.",
            len(tensors) - len(found),
        )
    return found


def _digest(tensor: torch.Tensor) -> str:
    values = tensor.detach().cpu().resolve_conj().contiguous()
    flat = values.as_strided((values.numel(),), (1,))
    return hashlib.sha256(flat.view(torch.uint8).numpy().data).hexdigest()[:32]


def _gathered(digests: Mapping[str, str]) -> list[dict[str, str]]:
    texts = session.current().world.allgather(json.dumps(digests).encode(), "average_parameters")
    return [json.loads(text) for text in texts]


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
