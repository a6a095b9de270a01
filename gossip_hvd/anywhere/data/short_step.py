"""Divides a step that lacks the usual units, so that no pass is larger than a rank's usual share.

``StepDivision.pieces`` lets every machine compute a batch that it cannot divide in its usual units.
A batch that only fits into memory when it is divided must be cut into smaller parts instead. That
concerns the short last step of an epoch, and every step if the machines divide rows by ranks.
"""

from __future__ import annotations

import math

import numpy as np

from gossip_hvd.job.batches.shares import LEAST, Batching, Division
from gossip_hvd.job.batches.step_division import StepDivision
from gossip_hvd.torch.core.data.epochs import Order, micro_batches


def exceeds_shares(division: StepDivision, alone: Division, steps: range) -> bool:
    """Return whether a machine would compute more rows in a pass than it usually does.

    Args:
        division: of the optimizer step, which is short.
        alone: the epoch on one machine.
        steps: those of ``alone`` that make up the optimizer step.
    """
    if division.divides_passes or division.is_whole or len(division.shapes) == 1:
        return False
    if not division.has_equal_shapes:
        return True
    sizes = [size for rank in alone.sizes(steps[-1]) for size in rank]
    smallest = min(division.parts.values()) * alone.ranks[0].batch_size
    pieces = division.pieces(min(division.shapes), sizes)
    return any(one.is_repeated and sizes[one.number] > round(smallest) for one in pieces)


def divide_among_ranks(
    division: StepDivision, alone: Division, order: Order, steps: range, place: tuple[int, int]
) -> list[tuple[list[int], float]]:
    """Return a rank's batches, each with the factor by which the machines' losses add up.

    A single row is given twice if the rank usually has several. That leaves a mean as it is, and
    suits programs that need pairs of rows.

    Args:
        division: of the optimizer step.
        alone: the epoch on one machine.
        order: of the epoch.
        steps: those of ``alone`` that make up the optimizer step.
        place: the rank's machine, and its position there.
    """
    machine, local_rank = place
    shapes = dict(sorted(division.shapes.items()))
    own_shape = shapes[machine]
    width = own_shape.passes // alone.ranks[0].accumulation
    usual = [
        Batching(size, shape.passes // width)
        for one, shape in shapes.items()
        for size in division.batch_sizes(one)
    ]
    rank = local_rank + sum(shape.ranks for one, shape in shapes.items() if one < machine)
    # Even batches stay even, so the rows are dealt in pairs if that is possible.
    of_step = order[alone.span(steps[0]).start : alone.span(steps[-1]).stop]
    unit = math.gcd(2, len(of_step), *(one.batch_size for one in usual))
    units = of_step.reshape(-1, unit)
    steps = range(len(steps))
    of_job = Division(len(units), tuple(Batching(n // unit, k) for n, k in usual), borrows=False)
    limit = of_job.ranks[rank].batch_size
    everyone = [range(len(usual))]
    weights = [weight for step in steps for weight in of_job.weights(step, rank, everyone)]
    batches = micro_batches(np.arange(len(units)), steps, lambda _: of_job, rank, limit)
    own = []
    for numbers, weight in zip(batches, weights, strict=True):
        rows = units[numbers].ravel().tolist()
        copies = min(LEAST, limit) if len(rows) == 1 else 1
        own.append((rows * copies, weight * own_shape.ranks / len(usual)))
    return own
