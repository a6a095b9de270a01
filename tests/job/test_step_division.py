"""How one machine's step is divided among several, and how shares follow measured times."""

from __future__ import annotations

import itertools
import random

import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.step_division import (
    MeasuredSpeeds,
    StepDivision,
    StepShape,
    require_same_step,
)


def passes_of(shape, rank, interleaved):
    """The places in the step of the rows that a rank's own loader would give it."""
    width = shape.ranks * shape.batch_size
    rows = range(shape.batch_size)
    if interleaved:
        return [[p * width + row * shape.ranks + rank for row in rows] for p in range(shape.passes)]
    return [[p * width + rank * len(rows) + row for row in rows] for p in range(shape.passes)]


@pytest.mark.parametrize("interleaved", [False, True])
def test_every_row_of_a_step_is_computed_once_whatever_the_shapes_and_speeds(interleaved):
    generator, divided = random.Random(0), 0
    sizes = itertools.product((1, 2, 3, 4), range(1, 25), range(1, 13))
    shapes = [shape for shape in itertools.starmap(StepShape, sizes) if shape.rows == 24]
    for _ in range(600):
        machines = dict(enumerate(generator.choices(shapes, k=generator.randint(1, 4))))
        speeds = {machine: generator.uniform(0.1, 3) for machine in machines}
        division = StepDivision(machines, speeds, interleaved)
        if division.units < len(machines):
            with pytest.raises(ConfigError, match="cannot be divided"):
                division.require_divisible()
            continue
        divided += 1
        computed = []
        for machine, shape in machines.items():
            pieces = division.pieces(machine, [shape.batch_size] * shape.passes)
            assert pieces
            for rank, piece in itertools.product(range(shape.ranks), pieces):
                rows = passes_of(shape, rank, interleaved)[piece.number]
                computed += rows if piece.rows is None else [rows[i] for i in piece.rows]
        assert sorted(computed) == list(range(24)), division
    assert divided > 200


def test_a_step_that_is_too_short_is_computed_by_all():
    division = StepDivision(dict.fromkeys((0, 1), StepShape(1, 2, 4)), {0: 1, 1: 1})
    assert [division.pieces(machine, [2]) for machine in (0, 1)] == [[(0, None, True)]] * 2
    division = StepDivision(dict.fromkeys((0, 1), StepShape(1, 8, 1)), {0: 9, 1: 1})
    assert division.pieces(1, [8]) == [(0, (6, 7), False)]  # Batch norm needs two rows.
    assert division.pieces(1, [3]) == [(0, None, True)]


def test_unequal_steps_are_refused_with_the_setting_that_fits():
    with pytest.raises(ConfigError, match="On b, set passes to 8"):
        require_same_step({"a": StepShape(4, 2, 2), "b": StepShape(1, 2, 2)}, "passes")
    with pytest.raises(ConfigError, match="until the two products are equal"):
        require_same_step({"a": StepShape(4, 2, 1), "b": StepShape(3, 2, 1)}, "passes")


def follow(speeds, noise, steps=60):
    """Return the shares of each step, if a step has a fixed cost of half a pass."""
    generator, measured, history = random.Random(1), MeasuredSpeeds(), []
    division = StepDivision(dict.fromkeys((0, 1), StepShape(1, 1, 16)), {0: 1, 1: 1})
    for _ in range(steps):
        shares = division.shares
        history.append((*shares.values(),))
        seconds = {m: (share + 0.5) / speeds[m] for m, share in shares.items()}
        measured.add({m: time * generator.uniform(1, 1 + noise) for m, time in seconds.items()})
        division = measured.better_division(division) or division
    return history


def test_shares_reach_the_speeds_in_two_steps_and_ignore_noise():
    assert set(follow((1, 1 / 3), noise=0.1)[2:]) == {(12, 4)}
    assert follow((1, 1 / 3), noise=0)[1] == (12, 4)
    assert follow((1, 1 / 2), noise=0)[1:3] == [(8, 8), (11, 5)]
    assert set(follow((1, 1), noise=0.3)) == {(8, 8)}


def test_one_slow_step_after_a_change_does_not_change_the_shares_again():
    measured = MeasuredSpeeds()
    measured.add({0: 1, 1: 3})
    division = StepDivision(dict.fromkeys((0, 1), StepShape(1, 1, 16)), {0: 1, 1: 1})
    division = measured.better_division(division)
    for seconds in (30, 1.5, 1.5, 1.5):
        measured.add({0: 1.5, 1: seconds})
        assert measured.better_division(division) is None


def test_a_share_is_the_smallest_at_one_pass():
    shapes = dict.fromkeys((0, 1), StepShape(1, 4, 4))
    assert not StepDivision(shapes, {0: 1, 1: 1}).has_smallest_share
    assert StepDivision(shapes, {0: 3, 1: 1}).has_smallest_share
