"""Gives the ranks of a job to what they save or restore together."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.checkpoint.job import RESTORE, Found, Party, newest
from gossip_hvd.checkpoint.sites import Restore
from gossip_hvd.checkpoint.trainings import assign
from gossip_hvd.job import session
from gossip_hvd.topology.sites import AUTO

T = TypeVar("T")


def with_all_ranks(action: Callable[[Party], T]) -> T:
    """Call ``action`` with all ranks, and a longer time limit: disks may be slow; all must call.

    Args:
        action: saves or restores. If a node is lost meanwhile, it is called again without it.
    """
    current = session.current()
    with current.patient():
        return current.collectives.with_same_ranks(
            lambda ranks: action(
                Party(ranks, current.cluster, current.machine, bool(current.own_job))
            )
        )


def load_newest(
    directory: Path,
    models: Sequence[object],
    *,
    own: Callable[[Party, Found], Any] | None,
    mean: Callable[[Found], Any],
    load: Callable[[Any, Found], None],
) -> tuple[Party, Found, Any, bool] | None:
    """Load the newest complete checkpoint, if there is one; all ranks must call.

    Args:
        directory: of all checkpoints.
        models: those that go on with the checkpoint's training; see ``trainings``.
        own: reads the state that this rank has saved; None to start from the mean in any case.
        mean: reads one state for all nodes.
        load: gives model and optimizer the state.

    Returns:
        The ranks, the checkpoint, the state, and whether that is the mean.
    """

    def read(party: Party, found: Found) -> tuple[Any, bool]:
        if own is None or not found.whole.same_as(party.cluster):
            return mean(found), True
        return session.current().recovery.read_checkpoint(
            found.whole.nodes, lambda: (own(party, found), False), lambda: (mean(found), True)
        )

    def attempt(party: Party) -> tuple[Party, Found, Any, bool] | None:
        current = session.current()
        tolerant = current.arguments["on_node_loss"] == "continue"  # It starts from the mean.
        broadcast = partial(_by_gathering, party) if tolerant else current.world.broadcast
        declared = current.arguments["sites"] != AUTO
        restore = Restore(party, directory, broadcast, tolerant or own is None, declared)
        found = newest(party, directory, restore.prepare)
        if found is None:
            return None
        state, merged = party.together(RESTORE, lambda: read(party, found))
        party.together(RESTORE, lambda: load(state, found))
        assign(models, directory, found.whole.run)
        return party, found, state, merged

    return None if session.current().roster.joins_sites else with_all_ranks(attempt)


def _by_gathering(party: Party, data: Bytes, root: int, what: str) -> None:
    """A broadcast after which all ranks begin again together if one of them was lost."""
    every = party.world.allgather(data.tobytes() if party.world.rank == root else b"", what)
    data[:] = np.frombuffer(every[root], np.uint8)
