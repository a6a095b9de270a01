"""Finds the machine that has trained for longest, and sends its state to those that are behind."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from gossip_hvd.checkpoint.serializer import StateSerializer, in_common
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.topology.nodes import Cluster

WHAT = "the state of the furthest machine"

PIECE = 1 << 25
"""Bytes of a state that travel in one operation."""


class Start(NamedTuple):
    """What one rank has when its training loop begins.

    Attributes:
        step: the number of steps that its state has behind it.
        has_trained: whether its optimizer has a state.
        host: the name of its machine.
        plan: what must be equal on all ranks, by name.
    """

    step: int
    has_trained: bool
    host: str
    plan: dict[str, str]


def furthest_of(starts: Sequence[Start]) -> tuple[int, list[int]]:
    """Return the first of the ranks that are furthest, and all ranks that are behind it."""
    progress = [(one.step, one.has_trained) for one in starts]
    most = max(progress)
    return progress.index(most), [rank for rank, one in enumerate(progress) if one < most]


def send_state(
    ranks: Gatherer,
    cluster: Cluster,
    serializer: StateSerializer,
    root: int,
    behind: Sequence[int],
    is_sharded: bool,
) -> None:
    """Load the state of one rank on others; all ranks must call.

    Tensors that all receivers have already, such as a frozen pretrained model, are not sent.

    Args:
        ranks: all ranks.
        cluster: their machines.
        serializer: of this rank's state.
        root: the rank that has the state.
        behind: the ranks that load it.
        is_sharded: whether each rank needs the state of the rank in its place on root's machine.

    Raises:
        ConfigError: on every rank, if one cannot load the state.
    """
    machines = cluster.flat
    for place, sender in enumerate(cluster.machine_of(root) if is_sharded else [root]):
        receivers = [r for r in behind if not is_sharded or machines.node_rank(r) == place]
        receives = ranks.rank in receivers
        held = ranks.allgather(serializer.inventory() if receives else b"", WHAT)
        data = b""
        if ranks.rank == sender and receivers:
            data, _ = serializer.serialize({}, None, in_common(held[r] for r in receivers))
        data, failure = _broadcast(ranks, data, sender, keeps=receives), ""
        try:
            if receives:
                serializer.load(data)
        except ConfigError as error:
            failure = f"{error}"
        serializer.free()
        if failures := [*filter(None, gather_values(ranks, failure, WHAT))]:
            raise ConfigError(failures[0])


def _broadcast(ranks: Gatherer, data: bytes, root: int, *, keeps: bool) -> bytes:
    """Return the root's bytes if this rank ``keeps`` them; gathering survives a lost node."""
    pieces = []
    for start in itertools.count(0, PIECE):
        piece = ranks.allgather(data[start : start + PIECE], WHAT)[root]
        pieces.append(piece if keeps else b"")
        if len(piece) < PIECE:
            break
    return b"".join(pieces)
