"""What is compared: the task, the networks, and who trains on each."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

CONTEXT, WIDTH, LAYERS, WEIGHTS = 64, 256, 2, 1_662_080
"""Of the transformer."""

HOSTS, BATCH, STEPS, WARM_UP = 4, 16, 400, 20
"""The batch is that of all hosts, in pieces of text; the steps are those of all-reduce."""

BETAS = 0.9, 0.99


@dataclass(frozen=True)
class Entrant:
    """A library with its options.

    Attributes:
        library: ``"gossip"``, ``"horovod"``, ``"ddp"`` or ``"torchft"``.
        options: of ``DistributedOptimizer``, ``data_parallel`` or ``diloco``.
        period: steps after which its traffic repeats; it is timed for whole periods.
    """

    library: str
    options: Mapping[str, Any] = field(default_factory=dict)
    period: int = 1


REFERENCE = "Horovod, unlimited link"
SPARSE, FOUR_BITS = 'recipe="sparse"', 'recipe="accurate", bits=4'
DELAYED, ALLREDUCE = 'timing="delayed", wire_dtype="int8"', 'method="allreduce"'
DELAYED_4 = 'timing="delayed", wire_dtype="int4"'
DILOCO = "DiLoCo by torchft, H = 20"

# Over Gloo, PowerSGD needs one bucket.
POWERSGD = {
    f"DDP, PowerSGD of rank {rank}": Entrant(
        "ddp", {"hook": "powersgd", "rank": rank, "bucket_cap_mb": 1e4}
    )
    for rank in (4, 16)
}
ENTRANTS = {
    REFERENCE: Entrant("horovod"),
    "Horovod": Entrant("horovod"),
    "Horovod, fp16": Entrant("horovod", {"compression": "fp16"}),
    "DDP": Entrant("ddp", {"bucket_cap_mb": 1}),
    "DDP, fp16": Entrant("ddp", {"hook": "fp16", "bucket_cap_mb": 1}),
    **POWERSGD,
    DILOCO: Entrant("torchft", {"period": 20, "outer_momentum": 0.7}, 20),
    ALLREDUCE: Entrant("gossip", {"method": "allreduce"}),
    DELAYED: Entrant("gossip", {"timing": "delayed", "wire_dtype": "int8"}),
    DELAYED_4: Entrant("gossip", {"timing": "delayed", "wire_dtype": "int4"}),
    FOUR_BITS: Entrant("gossip", {"recipe": "accurate", "bits": 4}),
    # The saved figures are of this version of the rule; Results says so.
    SPARSE: Entrant("gossip", {"recipe": "sparse", "version": 1}, 5),
}


@dataclass(frozen=True)
class Situation:
    """A network.

    Attributes:
        title: for the table.
        transfer: the time in which a link carries the model in float32, over that of a step alone.
        round_trip: milliseconds; None for the kernel's microseconds.
        compared: the entrants on this network.
        sites: the hosts of each site; then transfer and round trip are those of the uplinks.
    """

    title: str
    transfer: float
    round_trip: float | None
    compared: tuple[str, ...]
    sites: tuple[int, ...] = ()

    @property
    def entrants(self) -> tuple[str, ...]:
        """All names, in the order of the table."""
        return REFERENCE, *self.compared

    @property
    def nodes(self) -> int:
        """For gossip_hvd a site is one node."""
        return len(self.sites) or HOSTS


_RIVALS = ("Horovod, fp16", "DDP, fp16", *POWERSGD, DILOCO)
SITUATIONS = {
    "slow": Situation("Four hosts", 5, None, (DELAYED_4, FOUR_BITS, SPARSE, *_RIVALS)),
    "sites": Situation("Two sites of two hosts", 3, 40, (DELAYED, *_RIVALS), (2, 2)),
    "fast": Situation("Four hosts", 0.1, None, (ALLREDUCE, "Horovod", "DDP", *_RIVALS)),
}
