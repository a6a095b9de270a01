"""What a new process group takes from the default one: the numbers of its ranks, and a timeout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch

from gossip_hvd.job import session

dist: Any = torch.distributed  # Its names and signatures differ between versions.


def group_is_node() -> bool:
    """Return whether the default process group has the ranks of this node only."""
    current = session.current()
    fits = dist.is_initialized() and dist.get_world_size() == len(current.node_ranks)
    return bool(current.own_job) and (fits or not current.has_horovod)


def in_default_group(sets: Iterable[Sequence[int]]) -> list[list[int]]:
    """Translate sets of world ranks into the default process group, leaving out foreign ones."""
    if not group_is_node():
        return [list(ranks) for ranks in sets]
    node = session.current().node_ranks
    return [[*map(node.index, ranks)] for ranks in sets if ranks[0] in node]


def inherited_timeout() -> dict[str, timedelta]:
    """Return the default group's timeout as an argument for a new group; empty if it tells none.

    PyTorch would give a new group its own default, whatever ``init_process_group`` was told.
    """
    group = dist.group.WORLD
    for device in getattr(group, "_device_types", None) or map(torch.device, ("cpu", "cuda")):
        with suppress(AttributeError, RuntimeError):
            backend = group._get_backend(device)
            # With TORCH_DISTRIBUTED_DEBUG=DETAIL the backend is wrapped.
            return {"timeout": getattr(backend, "wrapped_pg", backend).options._timeout}
    return {}
