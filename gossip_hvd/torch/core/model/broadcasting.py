"""Makes a model's tensors equal on all ranks, and sends only those that differ.

Machines that have loaded the same pretrained model exchange a hash instead of the model. This file
does not import Horovod, so that ``ddp.attach`` can use it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from gossip_hvd.adapter.registry import Adapter, broadcasting
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer, find_differing, require_agreement
from gossip_hvd.torch.core.operations import dtensors
from gossip_hvd.torch.core.operations.digests import digest_of
from gossip_hvd.torch.core.operations.tensors import array_of, overwrite, restored, staged
from gossip_hvd.torch.core.step.events import Training

Tensors = Mapping[str, Any] | Iterable[Any]

Send = Callable[[list[torch.Tensor], int], None]
"""Overwrites some tensors with those of the rank that has this number; all ranks must call."""

CALL = "broadcast_parameters"


def broadcast_differing(
    params: Tensors, root_rank: int, ranks: Gatherer | None = None, send: Send | None = None
) -> list[torch.Tensor]:
    """Overwrite tensors with those of one rank; all ranks must call.

    Args:
        params: a ``state_dict()``, or an iterable of tensors or of (name, tensor).
        root_rank: the world rank whose values are kept.
        ranks: compares names and hashes; by default the session's world.
        send: broadcasts the tensors that differ; by default through the session's world.

    Returns:
        The tensors that differed between the ranks, without sharded ones.

    Raises:
        ConfigError: on every rank, if names, shapes or dtypes differ between ranks.
        ValueError: if ``params`` is no such collection.
    """
    current = session.current()
    ranks, send = ranks or current.world, send or send_tensors
    dtensors.reshard(dtensors.fsdp_modules())
    tensors = named_tensors(params)
    dtensors.refuse_fsdp1(tensor for _, tensor in tensors)
    shards = {name: tensor for name, tensor in tensors if dtensors.is_dtensor(tensor)}
    facts = {
        f"tensor {n!r}": f"{tuple(t.shape)} {t.dtype}{' sharded (DTensor)' * (n in shards)}"
        for n, t in tensors
    }
    facts["the number of tensors"] = str(len(tensors))
    places = {dtensors.address(tensor) for _, tensor in tensors}

    def sent(adapter: Adapter) -> list[bool]:
        trained = adapter.parameters.exchanged if isinstance(adapter, Training) else ()
        return [dtensors.address(p) in places for p in trained if p.numel()]

    with broadcasting(ranks, f"{CALL}.models", root_rank, sent):
        require_agreement(ranks, CALL, facts)
        whole = [tensor for _, tensor in tensors if not dtensors.is_dtensor(tensor)]
        hashes = [*map(digest_of, whole)]
        differing = [whole[i] for i in find_differing(ranks, hashes, CALL)]
        # A byte is sent in any case, so that a wrong root_rank is always an error.
        send(differing or [torch.zeros(1, dtype=torch.uint8, device="cpu")], root_rank)
        if shards:
            dtensors.require_node_meshes(CALL, tensors)
            dtensors.broadcast_shards(shards.values(), root_rank, CALL)
    current.notices.levels()
    return differing


@torch.no_grad()
def send_tensors(tensors: list[torch.Tensor], root_rank: int) -> None:
    """Overwrite tensors with those of one rank, through the host's memory; all ranks must call."""
    dtensors.root_node(root_rank, CALL)  # It refuses a rank that does not exist.
    for tensor in tensors:
        values = staged(tensor)
        session.current().world.broadcast(array_of(values).view("uint8"), root_rank, CALL)
        overwrite(tensor, restored(values, tensor))


def named_tensors(params: Tensors) -> list[tuple[str, torch.Tensor]]:
    """Names and tensors in an order that is the same on all ranks, without empty tensors."""
    if isinstance(params, Mapping):
        entries: list[Any] = sorted(params.items())
    elif isinstance(params, Iterable) and not isinstance(params, torch.Tensor):
        entries = [
            entry if isinstance(entry, tuple) else (str(i), entry) for i, entry in enumerate(params)
        ]
    else:
        raise ValueError(
            f"{CALL}: invalid params of type: {type(params)}; expected a state_dict() or an "
            "iterable of tensors."
        )
    return [(str(name), t) for name, t in entries if isinstance(t, torch.Tensor) and t.numel()]
