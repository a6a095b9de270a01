"""Finds a machine that has loaded a checkpoint which a broadcast from another one would discard.

Machines that meet by address have their own disks, so the root of a broadcast may be the one that
has no checkpoint. There are two signs. An optimizer's state counts its steps. And PyTorch counts
the in-place writes to a tensor: machines that run one script have equal counts, until one of them
calls ``load_state_dict``.
"""

from __future__ import annotations

import logging
import operator
import socket
from collections.abc import Iterable, Sequence

import torch

from gossip_hvd.adapter.registry import running
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer, find_differing, gather_values
from gossip_hvd.torch.core.model.broadcasting import CALL, digest_of
from gossip_hvd.torch.core.model.resuming import steps_of
from gossip_hvd.torch.core.operations.dtensors import is_dtensor

ADVICE = (
    "Copy the newest checkpoint to all machines. Or resume by hvd.restore or by an elastic state, "
    "without this broadcast; both go on from the machine that is furthest."
)


def writes_of(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return how often each tensor has been changed in place."""
    return [0 if tensor.is_inference() else tensor._version for tensor in tensors]


def has_loaded(writes: Sequence[int], others: Sequence[int]) -> bool:
    """Return whether every tensor has been written more often than on another machine."""
    return len(writes) == len(others) > 0 and all(map(operator.gt, writes, others))


def refuse_to_discard_weights(ranks: Gatherer, tensors: Iterable[torch.Tensor], root: int) -> None:
    """Check a script's first broadcast of weights; all ranks must call.

    Raises:
        ConfigError: on every rank, if another rank has loaded weights, and the root has not.
    """
    current = session.current()
    # Later counts would include what the first broadcast has written.
    whole = [] if current.has_broadcast_weights else [t for t in tensors if not is_dtensor(t)]
    current.has_broadcast_weights = True
    every = _gather_before_training(ranks, writes_of(whole), root, CALL)
    loaders = [name for name, writes in every if has_loaded(writes, every[root][1])]
    if loaders and find_differing(ranks, [*map(digest_of, whole)], f"{CALL}.loaded"):
        raise ConfigError(
            f"{CALL} would discard the weights that {loaders[0]} has loaded, because "
            f"{every[root][0]} has loaded none. {ADVICE}"
        )


def refuse_to_discard_steps(ranks: Gatherer, optimizer: torch.optim.Optimizer, root: int) -> None:
    """Check a broadcast of an optimizer's state; all ranks must call.

    Raises:
        ConfigError: on every rank, if another rank's optimizer has resumed, and the root's has not.
    """
    every = _gather_before_training(ranks, [steps_of(optimizer)], root, "broadcast_optimizer_state")
    if not every:
        return
    (name, (most,)), (roots_name, (steps,)) = max(every, key=lambda one: one[1]), every[root]
    if most and not steps:
        raise ConfigError(
            f"broadcast_optimizer_state would discard the training that {name} has resumed, "
            f"because {roots_name} begins anew. {ADVICE}"
        )
    if most > steps and session.current().world.rank == session.current().node_ranks[0]:
        logging.getLogger("gossip_hvd").warning(
            f"gossip_hvd: the optimizer of {name} has taken {most} steps, and is replaced by that "
            f"of {roots_name} with {steps}. Unless a loss scaler has skipped some, that checkpoint "
            f"is older. {ADVICE}"
        )


def _gather_before_training(
    ranks: Gatherer, counts: list[int], root: int, call: str
) -> list[tuple[str, list[int]]]:
    """Return every rank's name and counts; nothing if there is no start to check."""
    if not session.current().own_job:
        return []
    has_trained = any(adapter.model.engine.reductions for adapter in running())
    every = gather_values(ranks, [has_trained, socket.gethostname(), counts], f"{call}.start")
    if any(trained for trained, *_ in every) or root not in range(len(every)):
        return []
    return [(f"rank {rank} on {host}", theirs) for rank, (_, host, theirs) in enumerate(every)]
