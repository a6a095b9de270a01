"""Under Keras, quantized gossip survives a rollback and pruning, in a traced training step."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd

pytestmark = pytest.mark.slow


@pytest.mark.extended
@on_ranks([Job(2, adapter="tensorflow")])
def test_loaded_and_pruned_weights_get_nothing_from_earlier_rounds(me: Rank) -> None:
    def train(steps, scale=1.0):
        for _ in range(steps):  # The gradient of the kernel is y.
            y = data.normal(size=(40, 40)) * scale
            model.train_on_batch(40 * np.eye(40, dtype="f4"), y.astype("f4"))

    for timing in "backward", "delayed":
        data, common = np.random.default_rng(1 + me.rank), np.random.default_rng(0)
        model = keras.Sequential([keras.Input((40,)), keras.layers.Dense(40, use_bias=False)])
        model.set_weights([common.normal(0, 0.1, (40, 40))])
        plain, kernel = keras.optimizers.SGD(40e-3), model.layers[0].kernel
        optimizer = hvd.DistributedOptimizer(plain, wire_dtype="int4", timing=timing)
        model.compile(optimizer, loss=lambda y, output: y * output)
        train(4)
        (good,) = model.get_weights()
        for later in 0, 1:
            train(1, 1e4 * me.rank)
            train(later)
            kernel.assign(good) if later else model.set_weights([good])
            train(3)
            assert np.abs(kernel.numpy() - good).max() < 0.015, (timing, later)
        mask = common.random((40, 40)) < 0.2
        kernel.assign(kernel.numpy() * mask)
        train(3, mask)
        optimizer.gossip.drain()
        np.testing.assert_array_equal(kernel.numpy() != 0, mask, timing)
