"""Gives the ranks of a job to what they save or restore together."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from gossip_hvd.checkpoint.job import Party
from gossip_hvd.job import session

T = TypeVar("T")


def with_all_ranks(action: Callable[[Party], T]) -> T:
    """Call ``action`` with all ranks, and a longer time limit: disks may be slow; all must call.

    Args:
        action: saves or restores. If a node is lost meanwhile, it is called again without it.
    """
    current = session.current()
    with current.patient():
        return current.with_same_ranks(
            lambda ranks: action(Party(ranks, current.cluster, current.siblings))
        )
