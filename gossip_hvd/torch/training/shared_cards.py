"""Refuses ranks that would average with NCCL on one card: NCCL takes a card once, or hangs."""

from __future__ import annotations

from collections.abc import Iterable

import horovod.torch as horovod
import torch

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.context import Session
from gossip_hvd.torch.training import cuda


def require_own_cards(current: Session, parameters: Iterable[torch.Tensor], *, world: bool) -> None:
    """Compare the cards of the ranks whose gradients Horovod averages; all ranks must call.

    Args:
        current: the running session.
        parameters: of this rank.
        world: whether it averages those of all ranks, and not those of each node.

    Raises:
        ConfigError: on every rank; names two ranks and their card.
    """
    if not world and max(current.cluster.node_sizes) == 1:
        return
    devices = dict.fromkeys(parameter.device for parameter in parameters)
    mine = "\n".join(map(cuda.name_of, devices)) if horovod.nccl_built() else ""
    what = "comparing the GPUs of DistributedOptimizer"
    every = current.with_same_ranks(lambda ranks: ranks.allgather(mine.encode(), what))
    for ranks in (tuple(range(len(every))),) if world else current.cluster.nodes:
        users: dict[tuple[int, str], int] = {}
        for rank in ranks:
            # A model on several cards is averaged card by card.
            for place, card in enumerate(every[rank].decode().splitlines()):
                if card and (other := users.setdefault((place, card), rank)) != rank:
                    raise ConfigError(
                        f"DistributedOptimizer: ranks {other} and {rank} average their gradients "
                        f"with NCCL, which refuses two ranks on one GPU, and both use {card}. Call "
                        "torch.cuda.set_device(hvd.local_rank()) before the model is made. To "
                        'share a GPU, call hvd.init(node_size=1, horovod_scope="node").'
                    )
