"""The jobs and entrants of ``benchmarks.real_size``."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from gossip_hvd.methods.drift_correction import FIRST_ROUNDS, period_of

ALONE, HOROVOD, AUTO = "no exchange", "Horovod, fp16", '`"auto"`'
INT4, DELAYED = "int4", "delayed int4"
DELAYED_32 = "delayed float32"

HOROVOD_32 = "Horovod"
EXACT, BITS_8, BITS_4 = "our all-reduce", "in 8 bits", "in 4 bits"
NORMALIZED_4, FIVE_LEVELS = "normalized 4 bits", "five levels"
AUTO_METHOD = '`method="auto"`'

GOSSIP: dict[str, dict[str, Any]] = {
    AUTO: {"recipe": "auto"},
    INT4: {"wire_dtype": "int4"},
    DELAYED: {"wire_dtype": "int4", "timing": "delayed"},
}
ALL_REDUCE: dict[str, dict[str, Any]] = {
    EXACT: {"method": "allreduce"},
    BITS_8: {"recipe": "accurate", "bits": 8},
    BITS_4: {"recipe": "accurate", "bits": 4},
}
NORMALIZED: dict[str, dict[str, Any]] = {
    NORMALIZED_4: {**ALL_REDUCE[BITS_4], "normalize": True},
    FIVE_LEVELS: {"recipe": "accurate", "levels": 5},
}
CHOOSING: dict[str, dict[str, Any]] = {AUTO_METHOD: {"method": "auto"}}
PLAIN: dict[str, dict[str, Any]] = {DELAYED: GOSSIP[DELAYED], DELAYED_32: {"timing": "delayed"}}
DRIFT = {name: f"{name}, drift_correction" for name in PLAIN}
CORRECTED = {DRIFT[name]: {**options, "drift_correction": True} for name, options in PLAIN.items()}
GOSSIPGRAD = "GossipGraD"
PAPERS: dict[str, dict[str, Any]] = {GOSSIPGRAD: {"method": "gossipgrad", "timing": "delayed"}}
OURS = GOSSIP | ALL_REDUCE | NORMALIZED | CHOOSING | PLAIN | CORRECTED | PAPERS
"""The options of ``DistributedOptimizer``."""

INSIDE_THE_NODE = {"method": "none"}
"""Those of ``ALONE`` on nodes of several ranks, whose gradients Horovod still averages."""

WARM_UP = {ALONE: 1, HOROVOD: 1, HOROVOD_32: 1, AUTO: 8, INT4: 4, DELAYED: 4}
WARM_UP |= dict.fromkeys(ALL_REDUCE | NORMALIZED | CHOOSING, 8)
WARM_UP |= dict.fromkeys(PLAIN | CORRECTED | PAPERS, 4)
"""Steps before the first block. A job first learns its link and how far apart its nodes are, and
checks the script in most of its first eight steps. ``"auto"`` also completes its trials first."""

SLEEP = 0.18
"""Seconds of forward and backward, as on a GPU with a batch of 64 images."""


class Row(NamedTuple):
    """One job.

    Attributes:
        title: in the table.
        hosts: how many.
        gigabits: of each host's link; infinite if it has no limit.
        ranks: on each host.
        entrants: of gossip_hvd.
        steps: that are timed in each block.
        optimizer: ``"SGD"``, with momentum, or ``"AdamW"``.
        keras: whether it trains by ``fit``, and not under PyTorch.
        ddp: whether it is a DDP script, and DDP stands in Horovod's place.
        horovods: the entrants of the other job, which is ours in ``DRIFT_ROWS`` and ``BITS_ROWS``.
        alone: whether the program is also timed without an exchange.
        warm_up: the fewest steps before the first block.
        sleep: seconds of forward and backward, if each rank has a core.
    """

    title: str
    hosts: int
    gigabits: float
    ranks: int = 1
    entrants: tuple[str, ...] = (AUTO,)
    steps: int = 4
    optimizer: str = "SGD"
    keras: bool = False
    ddp: bool = False
    horovods: tuple[str, ...] = (HOROVOD,)
    alone: bool = True
    warm_up: int = 0
    sleep: float = SLEEP

    @property
    def slowed(self) -> int:
        """How many ranks share a core. Link and sleep are so many times slower."""
        return self.hosts * self.ranks // 2


ROWS = {
    "gigabit": Row("2 hosts, 1 Gbit/s", 2, 1, entrants=(*GOSSIP,)),
    "fast": Row("2 hosts, 10 Gbit/s", 2, 10, entrants=(*GOSSIP,)),
    "eight": Row("8 hosts, 1 Gbit/s; all 4 times slower", 8, 1, entrants=(*GOSSIP,), steps=2),
    "pairs": Row("2 hosts of 2 ranks, 1 Gbit/s; all 2 times slower", 2, 1, ranks=2, steps=2),
    "adamw": Row("AdamW, 2 hosts, 1 Gbit/s", 2, 1, optimizer="AdamW"),
    "keras": Row("Keras, 2 hosts, 1 Gbit/s", 2, 1, keras=True),
}


def _all_reduce(row: Row, gigabits: float) -> Row:
    """Return this job with the all-reduces that suit this link."""
    is_fast, link = gigabits > 1, f"{gigabits} Gbit/s" if gigabits < math.inf else "no limit"
    return row._replace(
        title=row.title.replace("1 Gbit/s", link),
        gigabits=gigabits,
        entrants=(AUTO_METHOD, BITS_8, EXACT) if is_fast else (AUTO_METHOD, BITS_4),
        horovods=(HOROVOD_32, HOROVOD) if is_fast else (HOROVOD,),
        alone=gigabits == 1,
    )


_JOBS = {"two": ROWS["gigabit"], **{name: ROWS[name] for name in ("eight", "pairs", "keras")}}

ALL_REDUCE_ROWS = {
    **{
        f"{name}-{gigabits}": _all_reduce(row, gigabits)
        for name, row in _JOBS.items()
        for gigabits in (1, 10, math.inf)
    },
    "adamw-1": _all_reduce(ROWS["adamw"], 1),
    "ddp-10": _all_reduce(Row("DDP, 2 hosts, 1 Gbit/s", 2, 1, ddp=True), 10),
}


def _drift(plain: str, gigabits: float) -> Row:
    """Return the job that pairs an entrant of ``PLAIN`` with itself under ``drift_correction``."""
    return Row(
        f"AdamW, {plain}, 2 hosts, {gigabits} Gbit/s",
        hosts=2,
        gigabits=gigabits,
        entrants=(DRIFT[plain],),
        steps=period_of(PLAIN[plain].get("wire_dtype")),
        optimizer="AdamW",
        horovods=(plain,),
        alone=False,
        warm_up=max(FIRST_ROUNDS),
    )


DRIFT_ROWS = {"drift-int4": _drift(DELAYED, 1), "drift-float32": _drift(DELAYED_32, 10)}
"""Each block has one exchange of the second moment, as so many steps of a long run have."""

BITS_ROWS = {
    f"bits-{gigabits}": Row(
        f"2 hosts, {link}", 2, gigabits, entrants=(*NORMALIZED,), horovods=(BITS_4,), alone=False
    )
    for gigabits, link in ((1, "1 Gbit/s"), (0.25, "250 Mbit/s"))
}
"""The normalized all-reduces, paired with the plain one in 4 bits."""

OVERLAP_ROWS = {
    f"overlap-{1000 * sleep:.0f}": Row(
        f"{1000 * sleep:,.0f} ms of computation",
        hosts=2,
        gigabits=10,
        entrants=(*PLAIN, GOSSIPGRAD),
        warm_up=8,
        sleep=sleep,
    )
    for sleep in (SLEEP, 1.0)
}
"""Delayed gossip whose transfer is shorter than the computation, beside no exchange at all."""

EVERY_ROW = ROWS | ALL_REDUCE_ROWS | DRIFT_ROWS | BITS_ROWS | OVERLAP_ROWS
