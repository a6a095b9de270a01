"""The check for skewed data warns of gradients that keep disagreeing, and not of noise."""

import numpy as np
import pytest

from gossip_hvd.adapter.checks.data_skew import DataSkew
from gossip_hvd.adapter.checks.sampling import is_sampled
from gossip_hvd.buffer.sampling import VALUES


def first_warning(nodes, skew, seed, steps=3000):
    """Nodes share a gradient, and have noise, lengths of their own and a bias of size ``skew``."""
    random, said = np.random.default_rng(seed), []
    check = DataSkew("crossover", lambda topic, text: said.append(text))
    common, own = random.normal(size=(3, VALUES)), random.normal(size=(nodes, 3, VALUES))
    lengths = 2.0 ** np.arange(nodes)[:, None, None]
    for step in filter(is_sampled, range(2, steps)):
        check.add_sample(step, lengths * (common + skew * own + random.normal(size=own.shape)))
        if said:
            return step, said[0]
    return None


@pytest.mark.extended
@pytest.mark.parametrize("nodes", [2, 4, 16])
def test_noise_gives_no_warning(nodes):
    assert not any(first_warning(nodes, 0, seed) for seed in range(30))


@pytest.mark.parametrize("nodes", [2, 4, 16])
def test_a_bias_of_each_node_is_named_with_the_remedy(nodes):
    step, text = first_warning(nodes, 0.6, 0)
    assert step <= 256
    assert 'use recipe="accurate"' in text


def test_equal_or_missing_gradients_and_lost_nodes_are_no_skew():
    check, random = DataSkew("crossover", pytest.fail), np.random.default_rng(0)
    for step in range(100, 130):
        check.add_sample(step, np.zeros((3, 3, VALUES)))
        check.add_sample(step, np.tile(random.normal(size=(3, VALUES)), (3, 1, 1)))
        check.add_sample(step, random.normal(size=(3 - step // 115, 3, VALUES)))
    assert abs(check.correlation) < 0.05
