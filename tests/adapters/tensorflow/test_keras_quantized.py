"""Under Keras, delayed and quantized gossip survive rollbacks, pruning and clipping."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, on
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd
from gossip_hvd.adapter.variables.front import training_of
from gossip_hvd.tensorflow.keras.weight_loads import IN_A_ROW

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


def linear(me: Rank, **options):
    """A model of one kernel, and a function that takes steps with gradients of a given size."""

    def train(steps, scale=1.0):
        for _ in range(steps):
            y = data.normal(size=(8, 8)) * scale
            model.train_on_batch(8 * np.eye(8, dtype="f4"), y.astype("f4"))

    data = np.random.default_rng(1 + me.rank)
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(8, use_bias=False)])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(8e-3), timing="delayed", **options)
    model.compile(optimizer, loss=lambda y, output: y * output)
    return model, train


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_every_load_counts_however_soon_it_follows_another(me: Rank) -> None:
    model, train = linear(me)
    for part, steps in [
        (model, 6),
        (model, 1),
        (model, 0),
        (model, 6),
        *[(model.layers[0], 6)] * 2,
    ]:
        train(1)
        good = part.get_weights()
        train(steps)
        train(1, 1e4 * me.rank)
        part.set_weights(good)
        train(1)
        assert np.abs(model.weights[0].numpy() - good[0]).max() < 0.01, (part.name, steps)


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_clipping_by_set_weights_in_every_step_is_no_load(me: Rank) -> None:
    model, train = linear(me)
    engine = training_of(model.optimizer.gossip).model
    for part in model, model.layers[0]:
        with mock.patch.object(engine, "replaced", wraps=engine.replaced) as replaced:
            for _ in range(8):
                train(1)
                part.set_weights([np.clip(one, -0.01, 0.01) for one in part.get_weights()])
        assert replaced.call_count == 1
    first = model.get_weights()
    with warned(me, "has loaded weights after each of 20 steps"):
        for _ in range(IN_A_ROW):
            train(1)
            model.set_weights(first)
