"""An epoch's short last step is divided without a larger pass, and every row counts once."""

from __future__ import annotations

import itertools
from collections import Counter

import numpy as np
import pytest

from gossip_hvd.job.batches.shares import Batching, Division
from gossip_hvd.job.batches.step_division import StepDivision, StepShape

pytest.importorskip("torch")

from gossip_hvd.anywhere.data.short_step import divide_among_ranks, exceeds_shares


@pytest.mark.parametrize(
    "shapes",
    [
        [StepShape(1, 4, 1)] * 2,
        [StepShape(2, 8, 2)] * 4,
        [StepShape(1, 3, 1)] * 3,
        [StepShape(2, 8, 2), StepShape(1, 8, 4), StepShape(1, 32, 1)],
    ],
)
def test_the_weights_of_a_short_step_are_those_of_its_mean(shapes):
    machines = dict(zip(itertools.count(0, 2), shapes, strict=False))
    division = StepDivision(machines, {m: 1 + m for m in machines}, may_divide_passes=False)
    needed = 0
    for length in range(1, division.rows):
        weights = Counter()
        for machine, shape in machines.items():
            alone = Division(length, (Batching(*shape[1:3]),) * shape.ranks, borrows=False)
            needed += exceeds_shares(division, alone, range(1))
            usual = round(division.parts[machine] * shape.batch_size)
            for rank in range(shape.ranks):
                place = machine, rank
                own = divide_among_ranks(division, alone, np.arange(length), range(1), place)
                assert len(own) == shape.passes
                for rows, share in own:
                    assert 0 < len(rows) <= usual
                    assert len(rows) % 2 == 0 or length % 2 or usual % 2
                    for row in rows:
                        weights[row] += share / len(rows) / shape.passes / shape.ranks
        assert [weights[row] for row in range(length)] == pytest.approx([1 / length] * length)
    assert needed
