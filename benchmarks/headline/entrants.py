"""Who takes part in the headline, on which link, and what describes one run."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

MEGABITS, ROUND_TRIP = 100, 50
"""The link between the two hosts: Mbit/s in each direction, and milliseconds."""

SEEDS, TUNING_SEED = (1, 2, 3), 0


@dataclass(frozen=True)
class Entrant:
    """A way to train.

    Attributes:
        title: for tables and pictures.
        slowness: for each host, how many times as long it needs for any computation.
        limited: whether its link is the slow one.
    """

    title: str
    slowness: tuple[int, ...] = (1, 1)
    limited: bool = True


OURS, UNEQUAL, ALONE, LEAD, UNLIMITED = "run", "run-unequal", "alone", "lead", "unlimited"

POWERSGD, DILOCO, AVERAGE = "powersgd", "diloco", "average"

IN_HEADLINE = OURS, UNEQUAL, ALONE, LEAD, UNLIMITED, DILOCO, AVERAGE
"""PowerSGD was far behind the other two rivals in tuning."""

ENTRANTS = {
    OURS: Entrant("gossip_hvd run"),
    UNEQUAL: Entrant("gossip_hvd run, one host at ⅓ speed", slowness=(1, 3)),
    ALONE: Entrant("one machine", slowness=(1,), limited=False),
    LEAD: Entrant("one machine with the lead", slowness=(1,), limited=False),
    UNLIMITED: Entrant("DDP, unlimited link", limited=False),
    POWERSGD: Entrant("DDP with PowerSGD"),
    DILOCO: Entrant("Streaming DiLoCo"),
    AVERAGE: Entrant("one average at the end"),
}


@dataclass(frozen=True)
class Setting:
    """The hyperparameters of a run.

    Attributes:
        entrant: a key of ``ENTRANTS``.
        batch: rows of each host in a step; ``run`` gives a slower host fewer.
        rate: the peak learning rate.
        steps: the planned length of the schedule.
        options: of the entrant's function in ``baselines.py``, or flags of ``run``.
    """

    entrant: str
    batch: int
    rate: float
    steps: int
    options: Mapping[str, Any] = field(default_factory=dict)
