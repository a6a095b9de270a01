"""Shares of a batch from speeds and caps: their laws, on seeded random cases."""

from __future__ import annotations

import itertools
import random

import pytest

from gossip_hvd.job.shares import divide, duration, is_worthwhile, weight_of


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
        assert sum(weight_of(r, shares) for r in range(len(shares))) == pytest.approx(len(shares))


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


def test_noise_changes_no_shares() -> None:
    speeds = [1.0, 1.02, 0.99, 1.0]
    assert not is_worthwhile([100] * 4, divide(400, speeds, [400] * 4), speeds)
    speeds = [1.0, 1.0, 0.9, 1.0]
    assert is_worthwhile([100] * 4, divide(400, speeds, [400] * 4), speeds)
