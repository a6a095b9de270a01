"""Finds the machine that has trained for longest, and sends its state to those that are behind."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gossip_hvd.buffer.pieces import PIECE
from gossip_hvd.checkpoint.serializer import StateSerializer, in_common
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.job.context import StateStream
from gossip_hvd.job.screen import report_transfer_once
from gossip_hvd.topology.nodes import Cluster

WHAT = "the state of the furthest machine"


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
        stream = None
        if ranks.rank == sender and receivers:
            stream = serializer.stream({}, None, in_common(held[r] for r in receivers))
        failure = ""
        for message in _broadcast(ranks, stream, sender):
            try:
                if receives and not failure:
                    serializer.load(message)
            except ConfigError as error:
                failure = f"{error}"
        serializer.free()
        if failures := [*filter(None, gather_values(ranks, failure, WHAT))]:
            raise ConfigError(failures[0])


def _broadcast(ranks: Gatherer, stream: StateStream | None, root: int) -> Iterator[bytes]:
    """Yield the messages of the root's stream on all ranks; gathering survives a lost node."""
    total = gather_values(ranks, stream.total if stream else 0, WHAT)[root]
    done = 0
    report_transfer_once(f"copying {WHAT}", done, total)
    while message := ranks.allgather(stream.read(PIECE) if stream else b"", WHAT)[root]:
        done = min(done + len(message), total - 1)  # The messages' headers are not counted.
        report_transfer_once(f"copying {WHAT}", done, total)
        yield message
    report_transfer_once(f"copying {WHAT}", total, total)
