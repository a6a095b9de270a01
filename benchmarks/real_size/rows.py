"""The jobs and entrants of ``benchmarks.real_size``."""

from __future__ import annotations

from typing import Any, NamedTuple

ALONE, HOROVOD, AUTO = "no exchange", "Horovod, fp16", '`"auto"`'
INT4, DELAYED = "int4", "delayed int4"

OURS: dict[str, dict[str, Any]] = {
    AUTO: {"recipe": "auto"},
    INT4: {"wire_dtype": "int4"},
    DELAYED: {"wire_dtype": "int4", "timing": "delayed"},
}
"""The options of ``DistributedOptimizer``."""

WARM_UP = {ALONE: 1, HOROVOD: 1, AUTO: 18, INT4: 4, DELAYED: 4}
"""Steps before the first block. A job first learns its link, and how far apart its nodes are."""

SLEEP = 0.18
"""Seconds of forward and backward, as on a GPU with a batch of 64 images."""


class Row(NamedTuple):
    """One job.

    Attributes:
        title: in the table.
        hosts: how many.
        gigabits: of each host's link.
        ranks: on each host.
        entrants: of gossip_hvd.
        steps: that are timed in each block.
        optimizer: ``"SGD"``, with momentum, or ``"AdamW"``.
        keras: whether it trains by ``fit``, and not under PyTorch.
    """

    title: str
    hosts: int
    gigabits: float
    ranks: int = 1
    entrants: tuple[str, ...] = (AUTO,)
    steps: int = 4
    optimizer: str = "SGD"
    keras: bool = False

    @property
    def slowed(self) -> int:
        """How many ranks share a core. Link and sleep are so many times slower."""
        return self.hosts * self.ranks // 2


ROWS = {
    "gigabit": Row("2 hosts, 1 Gbit/s", 2, 1, entrants=(*OURS,)),
    "fast": Row("2 hosts, 10 Gbit/s", 2, 10, entrants=(*OURS,)),
    "eight": Row("8 hosts, 1 Gbit/s; all 4 times slower", 8, 1, entrants=(*OURS,), steps=2),
    "pairs": Row("2 hosts of 2 ranks, 1 Gbit/s; all 2 times slower", 2, 1, ranks=2, steps=2),
    "adamw": Row("AdamW, 2 hosts, 1 Gbit/s", 2, 1, optimizer="AdamW"),
    "keras": Row("Keras, 2 hosts, 1 Gbit/s", 2, 1, keras=True),
}
