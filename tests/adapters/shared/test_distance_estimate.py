"""The count sketch gives the consensus distance within a tenth, wherever the nodes differ."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.adapter.distance_estimate import SUMS, SUMS_OF_FEW, distance_of, sketch

SHAPES = [(1000, 257), (64, 64), *[(64,)] * 20, ()]

DIFFERENCES = {
    "everywhere": lambda random, shape: random.normal(size=shape),
    "an offset": lambda random, shape: np.full(shape, random.normal()),
    "in biases": lambda random, shape: random.normal(size=shape) * (len(shape) == 1),
    "in a few rows": lambda random, shape: (
        random.normal(size=shape) * (random.random((1000, 1)) < 0.003 if 1000 in shape else 0)
    ),
}


@pytest.mark.parametrize(("nodes", "sums"), [(2, SUMS_OF_FEW), (4, SUMS)])
@pytest.mark.parametrize("where", DIFFERENCES)
def test_the_estimate_is_within_a_tenth(where, nodes, sums):
    random = np.random.default_rng(0)
    common = [random.normal(size=shape) for shape in SHAPES]
    replicas = [
        [np.asarray(one + 1e-4 * DIFFERENCES[where](random, one.shape), "f4") for one in common]
        for _ in range(nodes)
    ]
    flat = np.array([np.concatenate([*map(np.ravel, one)]) for one in replicas], "f8")
    exact = np.sqrt(np.square(flat - flat.mean(axis=0)).sum() / nodes)
    sketches = np.array([sketch(one, sums) for one in replicas])
    assert distance_of(sketches) == pytest.approx(exact, rel=0.1)
    assert distance_of(sketches[[0, 0, 0]], (0.1, 0.2, 0.7)) == 0


def test_sites_count_by_their_shares_in_the_mean():
    assert distance_of(np.array([[0.0], [4.0]]), (0.75, 0.25)) == pytest.approx(5**0.5)
