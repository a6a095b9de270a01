"""Shares of a batch from speeds and caps: their laws, on seeded random cases."""

from __future__ import annotations

import itertools
import random

import pytest

from gossip_hvd.job.batches.shares import (
    Batching,
    Division,
    balanced,
    divide,
    duration,
    throughput,
)


def cases(count: int, ranks: int, most: int):
    draw = random.Random(ranks)
    for _ in range(count):
        size = draw.randint(1, ranks)
        speeds = [draw.choice([1.0, 0.5, 10 ** draw.uniform(-4, 4)]) for _ in range(size)]
        caps = [draw.choice([most, draw.randint(1, most)]) for _ in range(size)]
        yield draw.randint(1, sum(caps)), speeds, caps


def test_shares_add_up_and_keep_their_bounds() -> None:
    for (total, speeds, caps), least in zip(cases(400, 40, 5000), itertools.cycle((0, 1, 2))):
        shares = divide(total, speeds, caps, least)
        assert sum(shares) == total
        floor = min(least, total // len(speeds))
        assert all(min(floor, cap) <= n <= cap for n, cap in zip(shares, caps, strict=True))
        for (a, fast, cap), (b, slow, _) in itertools.permutations(
            zip(shares, speeds, caps, strict=True), 2
        ):
            assert a >= b or fast <= slow or a == cap


def test_no_other_shares_are_faster() -> None:
    for total, speeds, caps in cases(300, 4, 6):
        every = itertools.product(*(range(cap + 1) for cap in caps))
        best = min(duration(shares, speeds) for shares in every if sum(shares) == total)
        assert duration(divide(total, speeds, caps), speeds) == pytest.approx(best)


def test_known_shares() -> None:
    assert divide(70, [2, 2, 2, 1], [70] * 4) == (20, 20, 20, 10)
    assert divide(70, [2, 2, 2, 1], [5, 70, 70, 70]) == (5, 26, 26, 13)
    assert divide(10, [3.0] * 4, [10] * 4) == (3, 3, 2, 2)
    assert divide(10, [1000, 1], [10, 10], least=2) == (8, 2)
    assert divide(2, [1, 1, 1], [9] * 3, least=2) == (1, 1, 0)


def divisions(count: int):
    draw = random.Random(count)
    for _ in range(count):
        ranks = [
            Batching(draw.randint(1, 9), draw.randint(1, 4)) for _ in range(draw.randint(1, 5))
        ]
        yield Division(draw.randint(1, 300), tuple(ranks), drop_last=draw.random() < 0.2)


def test_a_division_reads_every_sample_once_within_each_ranks_limits() -> None:
    for division in divisions(300):
        read = []
        for step, (rank, limit) in itertools.product(
            range(division.steps), enumerate(division.ranks)
        ):
            batches = division.micro_batches(step, rank)
            assert len(batches) == limit.accumulation
            assert max(map(len, batches)) <= limit.batch_size
            read += itertools.chain(*batches)
        dropped = division.length % division.step_size * division.drop_last
        assert read == list(range(division.length - dropped))


def test_every_sample_of_a_step_has_the_same_weight_also_after_a_loss() -> None:
    for division in divisions(200):
        everyone = range(len(division.ranks))
        for step, ranks in itertools.product(range(division.steps)[-3:], (everyone, everyone[::2])):
            nodes, sizes = [[rank] for rank in ranks], division.sizes(step)
            total = sum(sum(sizes[rank]) for rank in ranks)
            for rank in ranks:
                for size, weight in zip(
                    sizes[rank], division.weights(step, rank, nodes), strict=True
                ):
                    # The loss is a mean over a micro-batch, then over passes and ranks.
                    counted = weight / len(sizes[rank]) / len(ranks)
                    assert counted == pytest.approx(size and size / total)


def test_weights_leave_out_what_the_loss_has_counted_already() -> None:
    division, nodes = Division(48, tuple(map(Batching, (4, 8, 12)))), [[0, 1], [2]]
    found = {mean: division.weights(0, 0, nodes, mean) for mean in ("rank", "node", "job")}
    assert found == {"rank": [0.5], "node": [0.75], "job": [1.0]}


def test_a_last_step_borrows_samples_so_that_no_pass_is_empty() -> None:
    division = Division(49, (Batching(8), Batching(8, 2)))
    assert [len(division.span(step)) for step in range(3)] == [24, 19, 6]
    assert division.sizes(2) == ((2,), (2, 2))
    assert not division.is_even
    assert Division(40, (Batching(8, 2), Batching(16))).is_even


@pytest.mark.parametrize("speeds", [(1, 1 / 3), (1, 1 / 2, 1 / 2, 1 / 4), (0.3, 2, 1.7)])
@pytest.mark.parametrize("limit", [Batching(12), Batching(32, 2), Batching(1, 16), Batching(2, 8)])
def test_balanced_ranks_reach_nine_tenths_of_their_summed_speeds(speeds, limit) -> None:
    ranks = balanced([limit] * len(speeds), speeds, lowers_accumulation=True)
    assert throughput([rank.samples for rank in ranks], speeds) >= 0.9 * sum(speeds)
    assert ranks[speeds.index(max(speeds))] == limit
    assert all(b <= limit.batch_size and a <= limit.accumulation for b, a in ranks)


def test_balancing_keeps_the_accumulation_and_nearly_equal_ranks() -> None:
    assert balanced([Batching(9, 4)] * 2, [1, 1 / 3]) == (Batching(9, 4), Batching(3, 4))
    assert balanced([Batching(64)] * 2, [1, 0.97]) == (Batching(64),) * 2
    assert balanced([Batching(8)] * 2, [1, 0.001]) == (Batching(8), Batching(2))
