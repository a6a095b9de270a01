"""Follows a broadcast that replaces a machine's weights before training, for all frameworks.

Machines that meet by address have their own disks, so the root of a script's broadcast may be the
one without the newest checkpoint. Weights do not show how far they are trained. So the machine
says that its own were replaced. If it then turns out to be furthest, the job is refused, since it
would pass the root's weights off as those of its checkpoint.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from gossip_hvd.adapter.furthest import Standings
from gossip_hvd.adapter.registry import running
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import Gatherer, gather_values

ADVICE = (
    "Copy the newest checkpoint to all machines, or resume in a way that finds the furthest one "
    "(docs/checkpoints.md), without a broadcast after loading."
)


def has_trained() -> bool:
    """Return whether this rank has begun to train."""
    return any(adapter.model.engine.reductions for adapter in running())


def note_replaced(root: int, digest: Callable[[], str]) -> None:
    """Note that a broadcast has sent weights that differed between the ranks.

    Args:
        root: the rank that has sent them.
        digest: returns a hash of the present values of one of these tensors.
    """
    current = session.current()
    if not current.own_job or current.is_joining or root in current.node_ranks or has_trained():
        return
    if current.replaced_by is None:
        warn_of_replaced(root, ADVICE)
    received = digest()
    current.replaced_by = lambda: root if digest() == received else None


def warn_of_replaced(root: int, advice: str) -> None:
    """Say on this machine that it has got the weights of a rank on another one."""
    current = session.current()
    if current.world.rank == current.reporting_rank and root not in current.node_ranks:
        logging.getLogger("gossip_hvd").warning(
            "gossip_hvd: the machines had different weights before training, so this one has got "
            "those of rank %d. That is right for a new run. But if this machine had loaded a newer "
            "checkpoint, stop the job now, before it overwrites that. %s",
            root,
            advice,
        )


def require_own_weights(ranks: Gatherer, standings: Standings) -> None:
    """Check the rank that is about to give its state to those behind it; all ranks must call.

    Raises:
        ConfigError: on every rank, if it still holds weights that it has got from one of them.
    """
    current = session.current()
    mine = current.replaced_by and current.replaced_by()
    current.replaced_by = None
    root = gather_values(ranks, mine, "the weights of the furthest")[standings.furthest]
    if root in standings.behind:
        furthest = standings.name_of(standings.furthest)
        raise ConfigError(
            f"{furthest} has resumed from the newest checkpoint, but a broadcast "
            f"from rank {root} has discarded its weights. Nothing has been trained or saved yet. "
            "Leave that broadcast out: all machines get the weights of the furthest here."
        )
