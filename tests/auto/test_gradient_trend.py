"""Gradients vanish if most of them shrink for long, and not after a spike."""

import numpy as np
import pytest

from gossip_hvd.auto.guards.gradient_trend import GradientTrend

STEPS = np.arange(60)


@pytest.mark.parametrize(
    ("sizes", "vanish"),
    [
        (0.9**STEPS, True),
        (0.3 + 0.9**STEPS, False),
        (np.where(STEPS == 20, 1e4, 1.0), False),
        (np.where(STEPS == 20, np.inf, 1.0), False),
        (0.0 * STEPS, False),
    ],
)
def test_only_gradients_without_a_floor_vanish(sizes, vanish):
    trend, noise = GradientTrend(), np.random.default_rng(0).normal(size=(len(STEPS), 4, 3, 16))
    assert any(map(trend.add, sizes[:, None, None, None] * noise)) == vanish
