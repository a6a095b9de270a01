"""Who takes part in the headline, on which link, and what describes one run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from benchmarks.race.contenders import TORCHFT

HOSTS = 2
"""One for each core of the machine on which the figures were measured."""

TRANSFER, ROUND_TRIP = 50, 20
"""The slow link carries the model in float32 in 50 times a step's computation; milliseconds."""

SEEDS, TUNING_SEED = (1, 2, 3), 0

HIVEMIND = (
    "hivemind==1.1.12",
    *("base58", "configargparse", "msgpack", "netaddr", "prefetch_generator", "py-cid"),
    *("py-multihash", "pydantic", "protobuf", "sortedcontainers", "uvloop", "varint", "idna"),
)


@dataclass(frozen=True)
class Entrant:
    """A way to train.

    Attributes:
        title: for tables.
        hosts: how many it uses.
        limited: whether its link is the slow one.
        exact: whether it learns as one machine does with the batches of all hosts.
        needs: packages that are installed for it; the first without its dependencies.
    """

    title: str
    hosts: int = HOSTS
    limited: bool = True
    exact: bool = False
    needs: tuple[str, ...] = ()


OURS, ALONE, UNLIMITED, FP16 = "sparse", "alone", "unlimited", "fp16"

ENTRANTS = {
    OURS: Entrant('`recipe="sparse"`'),
    ALONE: Entrant("one machine alone", hosts=1, limited=False, exact=True),
    UNLIMITED: Entrant("DDP, unlimited link", limited=False, exact=True),
    "powersgd": Entrant("DDP with PowerSGD"),
    "diloco": Entrant("DiLoCo by torchft", needs=TORCHFT),
    "hivemind": Entrant("local SGD by hivemind", needs=HIVEMIND),
    FP16: Entrant("DDP in fp16", exact=True),
}


@dataclass(frozen=True)
class Setting:
    """The hyperparameters of a run.

    Attributes:
        task: a key of ``TASKS``.
        entrant: a key of ``ENTRANTS``.
        batch: samples of each host in a step.
        rate: the peak learning rate.
        steps: the planned length of the schedule.
        options: of the entrant's function in ``libraries``.
    """

    task: str
    entrant: str
    batch: int
    rate: float
    steps: int
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def period(self) -> int:
        """The steps between two moments at which the entrant has one model."""
        return int(self.options.get("period", 1))
