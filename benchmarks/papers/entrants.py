"""The settings of the comparison, which are fixed before its runs."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from benchmarks.race.saving import ROOT

DATA = ROOT / "build" / "fashion"
ARRAYS = "inputs", "labels", "test_inputs", "test_labels"

SEEDS = 1, 2, 3
"""The seed 0 is for trials."""

RANKS, BATCH, EPOCHS, LEARNING_RATE = 8, 32, 3, 0.1
MEGABITS = 20

TOLERANCE = 0.003
"""The target is the baseline's final accuracy less this."""


@dataclass(frozen=True)
class Entrant:
    """One way to train the model.

    Attributes:
        baseline: the entrant of Horovod with equal bits and hosts; None for Horovod itself.
        options: of ``DistributedOptimizer``; Horovod's ``compression`` is given by its name.
        hosts: the number of hosts among which the ranks are divided.
    """

    baseline: str | None = None
    options: dict[str, Any] = field(default_factory=dict)
    hosts: int = RANKS

    @property
    def library(self) -> str:
        """The module that the program imports as ``hvd``."""
        return "gossip_hvd.torch" if self.baseline else "horovod.torch"


EXPONENTIAL = {"base": "gossip", "topology": "one_peer_exponential"}
GOSSIPGRAD = {"method": "gossipgrad", "timing": "delayed"}

ENTRANTS = {
    "Horovod": Entrant(),
    "Crossover-SGD": Entrant("Horovod", {"method": "crossover"}),
    "Gossip-PGA": Entrant("Horovod", {"method": "gossip_pga", "period": 6, **EXPONENTIAL}),
    "Gossip-AGA": Entrant(
        "Horovod", {"method": "gossip_aga", "initial": 4, "warm_up": 100, **EXPONENTIAL}
    ),
    "GossipGraD": Entrant("Horovod", GOSSIPGRAD),
    "GossipGraD, weights alone": Entrant("Horovod", {**GOSSIPGRAD, "payload": "weights"}),
    "SGP": Entrant("Horovod", {"method": "sgp"}),
    "Horovod, fp16": Entrant(None, {"compression": "fp16"}),
    "Crossover-SGD, fp16": Entrant("Horovod, fp16", {"wire_dtype": "float16"}),
    "Horovod, 4 hosts of 2": Entrant(hosts=4),
    "Crossover-SGD, 4 groups of 2": Entrant("Horovod, 4 hosts of 2", hosts=4),
}
