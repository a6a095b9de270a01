"""The libraries and options that are compared, and the settings that all runs share."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from benchmarks.race.saving import ROOT

DATA = ROOT / "build" / "papers"
"""The data sets, as files that all ranks map."""

ARRAYS = "inputs", "labels", "test_inputs", "test_labels"

RANKS, BATCH, LEARNING_RATE = 8, 32, 0.1
MOMENTUM, WEIGHT_DECAY = 0.9, 5e-4
PERCEPTRON_RATE = 0.05

MODEL_BYTES = 4 * 78_394
"""One float32 copy of the ResNet's weights."""

BERT_WEIGHTS = DATA / "docstrings" / "weights.npz"
"""The pretrained weights, with the embeddings of the data's tokens only."""

BERT_VOCABULARY = DATA / "docstrings" / "vocabulary.npy"
BERT_BYTES = 4 * 673_505
BERT_BATCH, BERT_RATE, BERT_DECAY = 4, 2e-4, 0.01

HOROVOD, OURS, DDP = "horovod.torch", "gossip_hvd.torch", "torch.distributed"
HOROVOD_KERAS, OURS_KERAS = "horovod.tensorflow", "gossip_hvd.keras"
OURS_LIGHTNING = "gossip_hvd.torch.lightning"


@dataclass(frozen=True)
class Entrant:
    """One way to train the model.

    Attributes:
        library: the module that communicates.
        options: of ``DistributedOptimizer``, with Horovod's ``compression`` given by its name; for
            DDP, the ``rank`` of PowerSGD.
        baseline: for a method of the papers, the entrant of Horovod with equal bits and hosts.
        node_size: the ranks of a host.
    """

    library: str
    options: dict[str, Any] = field(default_factory=dict)
    baseline: str | None = None
    node_size: int = 1

    @property
    def gossips(self) -> bool:
        """Whether it uses gossip_hvd."""
        return self.library in (OURS, OURS_KERAS, OURS_LIGHTNING)


EXPONENTIAL = {"base": "gossip", "topology": "one_peer_exponential"}
GOSSIPGRAD = {"method": "gossipgrad", "timing": "delayed"}
AGA = {"method": "gossip_aga", "initial": 4, "warm_up": 33}

METHODS = {
    "Horovod": Entrant(HOROVOD),
    "Crossover-SGD": Entrant(OURS, {"method": "crossover"}, "Horovod"),
    "Gossip-PGA": Entrant(OURS, {"method": "gossip_pga", "period": 6, **EXPONENTIAL}, "Horovod"),
    "Gossip-AGA": Entrant(OURS, {**AGA, **EXPONENTIAL}, "Horovod"),
    "GossipGraD": Entrant(OURS, GOSSIPGRAD, "Horovod"),
    "GossipGraD, weights alone": Entrant(OURS, {**GOSSIPGRAD, "payload": "weights"}, "Horovod"),
    "SGP": Entrant(OURS, {"method": "sgp"}, "Horovod"),
    "Horovod, fp16": Entrant(HOROVOD, {"compression": "fp16"}),
    "Crossover-SGD, fp16": Entrant(OURS, {"wire_dtype": "float16"}, "Horovod, fp16"),
    "Horovod, 4 hosts of 2": Entrant(HOROVOD, node_size=2),
    "Crossover-SGD, 4 groups of 2": Entrant(
        OURS, {"method": "crossover"}, "Horovod, 4 hosts of 2", node_size=2
    ),
}
"""The methods of the papers, and Horovod with equal bits."""

AUTO = '`recipe="auto"`'
AUTO_METHOD = '`method="auto"`'
DEFAULT = "the default"

ALL_REDUCES = {
    "bf16": Entrant(OURS, {"recipe": "accurate", "bits": 16}),
    "accurate": Entrant(OURS, {"recipe": "accurate"}),
    "accurate-4": Entrant(OURS, {"recipe": "accurate", "bits": 4}),
    "normalized-4": Entrant(OURS, {"recipe": "accurate", "bits": 4, "normalize": True}),
    "five-levels": Entrant(OURS, {"recipe": "accurate", "levels": 5}),
}
"""The rounding ones among which the default chooses, by the names that the library gives them."""

POWERSGD = {f"PowerSGD, rank {rank}": Entrant(DDP, {"rank": rank}) for rank in (2, 4, 8)}

ENTRANTS = {
    **METHODS,
    **POWERSGD,
    AUTO: Entrant(OURS, {"recipe": "auto"}),
    AUTO_METHOD: Entrant(OURS, {"method": "auto"}),
    DEFAULT: Entrant(OURS),
    **ALL_REDUCES,
    f"Keras: {AUTO_METHOD}": Entrant(OURS_KERAS, {"method": "auto"}),
    f"Keras: {DEFAULT}": Entrant(OURS_KERAS),
    f"Lightning: {DEFAULT}": Entrant(OURS_LIGHTNING),
    "Keras: Horovod": Entrant(HOROVOD_KERAS),
    "Keras: Horovod, fp16": Entrant(HOROVOD_KERAS, {"compression": "fp16"}),
}
