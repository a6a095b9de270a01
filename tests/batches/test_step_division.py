"""How one machine's step is divided among several, and how shares follow measured times."""

from __future__ import annotations

import itertools
import random

import pytest

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.shares import divide
from gossip_hvd.job.batches.speed_meter import SpeedMeter, Timing
from gossip_hvd.job.batches.step_division import StepDivision, StepShape, require_same_step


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
                division.require_divisible("")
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
    assert [division.pieces(machine, [2]) for machine in (0, 1)] == [[(0, None, 0.5)]] * 2
    division = StepDivision(dict.fromkeys((0, 1), StepShape(1, 8, 1)), {0: 9, 1: 1})
    assert division.pieces(1, [8]) == [(0, (6, 7), 0.25)]  # Batch norm needs two rows.
    assert division.pieces(1, [3]) == [(0, None, 0.5)]


def test_unequal_steps_are_refused_with_the_setting_that_fits():
    with pytest.raises(ConfigError, match="On b, set passes to 8"):
        require_same_step({"a": StepShape(4, 2, 2), "b": StepShape(1, 2, 2)}, "passes")
    with pytest.raises(ConfigError, match="until the two products are equal"):
        require_same_step({"a": StepShape(4, 2, 1), "b": StepShape(3, 2, 1)}, "passes")


def two_machines(shape, speeds=(1, 1), **options):
    return StepDivision(dict.fromkeys((0, 1), shape), dict(enumerate(speeds)), **options)


@pytest.mark.parametrize(("size", "devices", "multiple"), [(10, 1, 2), (15, 3, 3), (24, 4, 8)])
def test_aligned_shares_are_even_and_multiples_of_the_gpus_if_the_batch_is(size, devices, multiple):
    for speed in (0.01, 0.4, 1, 1.7):
        division = two_machines(StepShape(1, size, 1, devices), (1, speed), is_aligned=True)
        shares = [len(division.pieces(machine, [size])[0].rows) for machine in (0, 1)]
        assert (sum(shares), shares[0] % multiple) == (size, 0)
        for short in range(2, size):
            pieces = [division.pieces(machine, [short])[0] for machine in (0, 1)]
            assert sum(one.part for one in pieces) == pytest.approx(1)
            assert all(one.is_repeated or len(one.rows) >= 2 * devices for one in pieces)


def test_measured_shares_stay_even_if_equal_ones_are():
    for speed in (0.01, 0.4, 0.7, 1.7):
        division = two_machines(StepShape(1, 32, 1), (1, speed))
        assert division.batch_sizes(0)[0] % 2 == 0


def test_too_few_rows_for_batch_norm_or_for_the_gpus_are_named():
    for size, has_batch_norm in itertools.product((3, 4), (False, True)):
        warning = two_machines(StepShape(1, size, 1)).assumption("", has_batch_norm)
        assert ("1 value per channel" in warning) == (has_batch_norm and size == 3)
    whole = two_machines(StepShape(1, 4, 1, 4)).with_rows_for_all_gpus()
    whole.require_divisible("")
    assert whole.pieces(0, [4]) == [(0, None, 0.5)]
    assert "gains nothing: a part of a batch would have fewer rows" in whole.describe(0)
    assert not two_machines(StepShape(1, 8, 1, 4)).with_rows_for_all_gpus().is_whole


def follow(slowness, fixed=0.03, noise=0.0):
    """Return the first machine's rows of 32 in each step, and the meter.

    ``slowness`` is that of the second machine, by step. Steps 0, 1 and 60 are whole.
    """
    generator, meter, history = random.Random(1), SpeedMeter(), []
    division = two_machines(StepShape(1, 32, 1))
    for step in range(70):
        history.append(32 * division.parts[0])
        for machine, factor in enumerate((1, slowness(step))):
            part = 1 if step in (0, 1, 60) else division.parts[machine]
            seconds = factor * (fixed + (1 - fixed) * part) * generator.uniform(1, 1 + noise)
            meter.machines[machine].add(Timing(part, seconds))
        division = meter.better_division(division, (0, 1))
    return history, meter


def test_shares_reach_the_speeds_after_the_whole_steps_and_ignore_noise():
    assert set(follow(lambda _: 3, noise=0.1)[0][2:]) == {24}
    assert set(follow(lambda _: 1, noise=0.3)[0]) == {16}
    assert set(follow(lambda step: 30 if step == 2 else 3)[0][2:]) == {24}
    assert follow(lambda _: 2, fixed=0.55)[0][-1] >= 28


@pytest.mark.parametrize("fixed", [0.03, 0.55, 0.98])
@pytest.mark.parametrize("slow_steps", [[0], [2], range(10, 30)])
def test_equal_machines_return_to_equal_shares_and_know_a_whole_step(fixed, slow_steps):
    history, meter = follow(lambda step: 5 if step in slow_steps else 1, fixed)
    assert history[59] == history[-1] == 16
    assert [one.seconds(1) for one in meter.machines.values()] == pytest.approx([1, 1])


def test_a_slow_spell_during_the_whole_steps_decides_nothing_for_good():
    history, _ = follow(lambda step: 5 if step < 2 else 1, fixed=0.55)
    assert [history[step] for step in (2, 59, -1)] == [28, 20, 16]


def test_a_share_is_the_smallest_at_one_pass():
    shapes = dict.fromkeys((0, 1), StepShape(1, 4, 4))
    assert not StepDivision(shapes, {0: 1, 1: 1}).has_smallest_share
    assert StepDivision(shapes, {0: 3, 1: 1}).has_smallest_share


@pytest.mark.parametrize("speeds", [(1, 1), (1, 1.1), (3, 1), (1, 0.6), (1, 1, 1), (1, 2, 4)])
def test_no_pass_is_larger_than_its_share_at_declared_speeds(speeds):
    machines = range(len(speeds))
    for size in range(2 * len(speeds), 25):
        shapes = dict.fromkeys(machines, StepShape(1, size, 1))
        division = StepDivision(shapes, dict(enumerate(speeds)), has_declared_speeds=True)
        shares = divide(size, speeds, [size] * len(speeds), 2)
        for rows in range(2 * len(speeds), size + 1):
            parts = [division.pieces(machine, [rows])[0].rows for machine in machines]
            assert [row for part in parts for row in part] == [*range(rows)]
            assert all(len(part) <= share for part, share in zip(parts, shares, strict=True))
