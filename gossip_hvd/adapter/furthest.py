"""Finds the machine that has trained for longest, and sends its state to those that are behind."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from gossip_hvd.buffer.pieces import PIECE
from gossip_hvd.checkpoint.serializer import StateSerializer, in_common
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import Gatherer, gather_values
from gossip_hvd.job.recovery import StateStream
from gossip_hvd.job.transfers import report_transfer_once
from gossip_hvd.topology.nodes import Cluster

WHAT = "the state of the furthest machine"


@dataclass(frozen=True)
class Standings:
    """How far each rank has trained; equal on all ranks.

    Attributes:
        progress: by rank, its counters, such as steps. A later one decides only between ranks whose
            earlier ones are equal.
        hosts: by rank, the name of its machine.
    """

    progress: list[list[int]]
    hosts: list[str]

    @property
    def furthest(self) -> int:
        """The first of the ranks that are furthest."""
        return self.progress.index(max(self.progress))

    @property
    def last(self) -> int:
        """The first of the ranks that have trained least."""
        return self.progress.index(min(self.progress))

    @property
    def behind(self) -> list[int]:
        """All ranks that have trained less than the furthest."""
        most = max(self.progress)
        return [rank for rank, counters in enumerate(self.progress) if counters < most]

    def name_of(self, rank: int) -> str:
        """Name a rank and its machine, for a message."""
        return f"rank {rank} on {self.hosts[rank]}"


def compare_progress(ranks: Gatherer, counters: Sequence[int], what: str) -> Standings:
    """Find out who is furthest; all ranks must call, each with its own counters."""
    every = gather_values(ranks, [[*counters], socket.gethostname()], what)
    return Standings([theirs for theirs, _ in every], [host for _, host in every])


def send_state(
    ranks: Gatherer,
    cluster: Cluster,
    serializer: StateSerializer,
    standings: Standings,
    is_sharded: bool,
) -> None:
    """Load the state of the furthest rank on those behind it; all ranks must call.

    Tensors that all receivers have already, such as a frozen pretrained model, are not sent.

    Args:
        ranks: all ranks.
        cluster: their machines.
        serializer: of this rank's state.
        standings: say which rank has the state, and which ones load it.
        is_sharded: whether each rank needs the state of the rank in its place on that machine.

    Raises:
        ConfigError: on every rank, if one cannot load the state.
    """
    machines = cluster.flat
    root = standings.furthest
    behind = standings.behind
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
