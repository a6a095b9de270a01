"""A step that has sent a prediction ŷ of its weights y ends with x = W ŷ + (y − ŷ)."""

from __future__ import annotations

import numpy as np
import pytest

from gossip_hvd.buffer.mixing import combine_predicted


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("weights", [(0.5,), (0.25,), (0.1, 0.3)], ids=str)
def test_a_wrong_prediction_is_corrected(dtype, weights, random):
    """One peer's float32 is mixed by the C loops, and all else by NumPy."""
    stepped, *received = random.normal(size=(1 + len(weights), 1000)).astype(dtype)
    predicted = stepped.copy()
    predicted[::2] += 1
    mixed = (1 - sum(weights)) * predicted + np.dot(weights, received)
    expected = mixed + (stepped - predicted)
    combine_predicted(stepped, predicted, received, weights)
    np.testing.assert_allclose(stepped, expected, atol=1e-5)
