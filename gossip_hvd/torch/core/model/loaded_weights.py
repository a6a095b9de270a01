"""Finds a machine that has loaded a checkpoint which a broadcast from another one would discard.

Machines that meet by address have their own disks, so the root of a broadcast may be the one that
has no checkpoint. There are two signs. An optimizer's state counts its steps. And PyTorch counts
the in-place writes to a tensor: machines that run one script have equal counts, until one of them
calls ``load_state_dict``.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable

import torch

from gossip_hvd.adapter.furthest import Standings, compare_progress
from gossip_hvd.adapter.replaced_weights import ADVICE, has_trained, warn_of_older_optimizer
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer
from gossip_hvd.torch.core.model.resuming import steps_of


def writes_of(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return how often each tensor has been changed in place."""
    return [0 if tensor.is_inference() else tensor._version for tensor in tensors]


def find_loaded(ranks: Gatherer, writes: list[int], root: int, wrappers: int = 0) -> str:
    """Return a sentence that names a rank which has loaded weights, unlike the root; or "".

    All ranks must call, before a broadcast.

    Args:
        ranks: all ranks.
        writes: how often the script has changed each tensor on this rank.
        root: the rank whose weights are kept.
        wrappers: the model's ``DistributedDataParallel`` wrappers; each may have written once.
    """
    standings = _compare_before_training(ranks, [wrappers, *writes], root, "broadcast_parameters")
    if standings is None:
        return ""
    roots_wrappers, *roots = standings.progress[root]
    for rank, (their_wrappers, *theirs) in enumerate(standings.progress):
        explained = max(0, their_wrappers - roots_wrappers)
        if len(theirs) == len(roots) > 0 and min(map(operator.sub, theirs, roots)) > explained:
            return (
                f"{standings.name_of(rank)} has loaded weights, and would lose them to "
                f"{standings.name_of(root)}, which has loaded none. Nothing has been trained or "
                "saved yet."
            )
    return ""


def refuse_to_discard_steps(ranks: Gatherer, optimizer: torch.optim.Optimizer, root: int) -> None:
    """Check a broadcast of an optimizer's state; all ranks must call.

    Raises:
        ConfigError: on every rank, if another rank's optimizer has resumed, and the root's has not.
    """
    call = "broadcast_optimizer_state"
    standings = _compare_before_training(ranks, [steps_of(optimizer)], root, call)
    if standings is None:
        return
    (most,) = standings.progress[standings.furthest]
    (steps,) = standings.progress[root]
    name = standings.name_of(standings.furthest)
    roots_name = standings.name_of(root)
    if most and not steps:
        raise ConfigError(
            f"broadcast_optimizer_state would discard the training that {name} has resumed, "
            f"because {roots_name} begins anew. {ADVICE}"
        )
    warn_of_older_optimizer(standings, root, f"It replaces the newer one. {ADVICE}")


def _compare_before_training(
    ranks: Gatherer, counters: list[int], root: int, call: str
) -> Standings | None:
    """Compare the ranks' counters; returns None if there is no start to check."""
    if not session.current().own_job:
        return None
    found = compare_progress(ranks, [has_trained(), *counters], f"{call}.start")
    if found.progress[found.furthest][0] or root not in range(len(found.hosts)):
        return None
    return Standings([theirs[1:] for theirs in found.progress], found.hosts)
