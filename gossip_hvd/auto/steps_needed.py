"""How many steps each way of exchanging needs for the loss of all-reduce, as a multiple of its own.

Each table gives the multiple by number of nodes. The studies that it names are in ``benchmarks/``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from enum import Enum
from functools import lru_cache
from typing import NamedTuple

import numpy as np

ByNodes = Mapping[int, float]


class OptimizerKind(Enum):
    """The kinds of optimizer that lose differently much by gossip."""

    SGD = "sgd"
    """Its step is proportional to the gradient, with or without momentum."""
    ADAPTIVE = "adaptive"
    """It divides by the size of the gradient, as Adam does, and has no ``lr_correction``."""
    CORRECTED = "corrected"
    """An adaptive optimizer with ``lr_correction``."""


class GossipSteps(NamedTuple):
    """The multiples of gossip with backward or blocking timing, and with delayed timing."""

    undelayed: ByNodes
    delayed: ByNodes


GOSSIP_STEPS = {
    OptimizerKind.SGD: GossipSteps(
        undelayed={2: 1.0, 4: 1.04, 8: 1.07, 16: 1.18, 32: 1.39, 64: 2.15},
        delayed={2: 1.0, 4: 1.08, 8: 1.16, 16: 1.34, 32: 2.22, 64: 3.49},
    ),
    OptimizerKind.ADAPTIVE: GossipSteps(
        undelayed={1: 1.0, 4: 1.28, 8: 1.59, 16: 2.13, 32: 3.12, 64: 5.56},
        delayed={1: 1.0, 4: 1.29, 8: 1.61, 16: 2.17, 32: 3.26, 64: 5.59},
    ),
    OptimizerKind.CORRECTED: GossipSteps(
        undelayed={2: 1.0, 4: 1.03, 8: 1.09, 16: 1.26, 32: 2.25, 64: 4.78},
        delayed={2: 1.0, 4: 1.05, 8: 1.14, 16: 1.40, 32: 2.60, 64: 5.74},
    ),
}
"""The means over the tasks and learning rates of the ``correction_*`` studies. Two nodes were not
measured. A round gives them their exact mean, so only an adaptive optimizer's shorter steps count.
From 16 nodes on, the multiples grow as on the cheaper task of the ``many_nodes_*`` studies.
"""

ONE_PEER_STEPS = {2: 1.0, 16: 1.02}
"""A further factor for ``segments="one"``, from the study ``stragglers``."""

SPARSE_STEPS = {2: 1.0, 4: 1.05, 8: 1.09, 16: 1.22}
"""Of the sparse recipe: the means over the three tasks of the ``machines_*`` studies."""

LEFT_BY_DRIFT_CORRECTION = {
    (OptimizerKind.SGD, True): 0.74,
    (OptimizerKind.CORRECTED, False): 0.47,
    (OptimizerKind.CORRECTED, True): 0.35,
}
"""The part of gossip's further steps that remains with that option, by the kind of optimizer and
whether rounds are delayed; from the ``drift_*`` and ``many_nodes_*`` studies. Others count in full.
"""

DRIFT_CORRECTION_PAYS = 8
"""From so many nodes on, that option saves a tenth of the steps or more in the mean over tasks,
which is about what it adds to a step that the processor limits."""

LONG_RUN_STEPS = {4: 1.11, 8: 1.08, 16: 1.22}
"""The multiples of corrected gossip in the worst kinds of job with noise, in the runs of
1,500 steps of ``benchmarks.kinds``. The tables above are from runs of up to 200, in which gossip is
still catching up."""

FEWEST_MEASURED, MOST_MEASURED = 4, 64
"""The smallest and the largest number of nodes in these studies."""

WORST_TASK = 2.0
"""The worst task of these studies needs about so many times the further steps of their mean."""


@lru_cache  # A review asks hundreds of times, while all ranks wait.
def gossip_steps(
    nodes: float,
    optimizer: OptimizerKind,
    *,
    delayed: bool,
    one_peer: bool,
    drift_correction: bool = False,
) -> float:
    """Return the multiple of all-reduce's steps that gossip needs on so many nodes.

    Beyond the measured numbers, each doubling of the nodes costs as much as the last measured one.
    """
    tables = GOSSIP_STEPS[optimizer]
    table = tables.delayed if delayed else tables.undelayed
    growth = multiple_on(table, MOST_MEASURED) / multiple_on(table, MOST_MEASURED / 2)
    doublings = max(0.0, math.log2(nodes / MOST_MEASURED))
    steps: float = multiple_on(table, nodes) * growth**doublings
    if drift_correction:
        steps = 1 + (steps - 1) * LEFT_BY_DRIFT_CORRECTION.get((optimizer, delayed), 1.0)
    return steps * multiple_on(ONE_PEER_STEPS, nodes) if one_peer else steps


def worst_gossip_steps(nodes: float, optimizer: OptimizerKind, **options: bool) -> float:
    """Return that multiple for the worst task, with which ``method="auto"`` must reckon."""
    nodes = max(nodes, FEWEST_MEASURED)
    further_steps = gossip_steps(nodes, optimizer, **options) - 1
    return 1 + WORST_TASK * further_steps


def long_run_steps(nodes: float, optimizer: OptimizerKind) -> float:
    """Return that multiple in long runs among punctual nodes; infinite if it was not measured."""
    is_measured = optimizer is not OptimizerKind.ADAPTIVE and nodes <= max(LONG_RUN_STEPS)
    return multiple_on(LONG_RUN_STEPS, nodes) if is_measured else math.inf


def multiple_on(measured: ByNodes, nodes: float) -> float:
    """Interpolate in the logarithm of the number of nodes; beyond the ends take the nearest."""
    return float(np.interp(np.log(nodes), np.log(list(measured)), list(measured.values())))
