"""Replicas are equal when they first meet, under Keras and the tape; see the tests of PyTorch."""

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
from gossip_hvd.tensorflow.keras import checked_steps

BEGAN = "ranks 0 and 1 began training with different weights"


def drawn(rank, shape=(5, 4)):
    return np.random.default_rng(rank).normal(size=shape).astype("float32")


def taped(me, *, traced, broadcasts, steps=3, rate=0.01, shape=(5, 4), **options):
    """Horovod's idiom; returns the weight after the first step, and that step's gradient."""
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd_tf

    weight, optimizer = tf.Variable(drawn(me.rank, shape), name="w"), keras.optimizers.SGD(rate)
    optimizer.build([weight])

    def step(first):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum((weight - float(me.rank)) ** 2)
        (gradient,) = hvd_tf.DistributedGradientTape(tape, **options).gradient(loss, [weight])
        optimizer.apply_gradients([(gradient, weight)])
        if first and broadcasts:
            hvd_tf.broadcast_variables([weight], root_rank=0)
        return gradient

    step = tf.function(step) if traced else step
    gradient, first = step(True).numpy(), weight.numpy()
    for _ in range(steps - 1):
        step(False)
    hvd_tf.average_variables([weight])
    return first, me.gather(gradient.tolist())[0]


@pytest.mark.release
@on_ranks([Job(2, adapter="tensorflow"), Job(3, "auto", 2, "tensorflow")])
def test_a_broadcast_after_a_tapes_first_step_starts_from_the_roots_weights(me: Rank) -> None:
    for traced, options in (
        (False, {"method": "crossover"}),
        (True, {"method": "crossover"}),
        (True, {"method": "crossover", "timing": "delayed"}),
        (True, {"method": "allreduce"}),
    ):
        with warned(me):
            first, gradient = taped(me, traced=traced, broadcasts=True, **options)
        np.testing.assert_allclose(first, drawn(0) - 0.01 * np.array(gradient), atol=1e-6)


@on_ranks([Job(2, adapter="tensorflow")])
def test_a_step_as_large_as_the_weights_is_not_taken_for_a_load(me: Rank) -> None:
    large = {"traced": False, "broadcasts": True, "rate": 0.6, "method": "crossover"}
    with warned(me):
        first, gradient = taped(me, shape=(90, 64), **large)
    np.testing.assert_allclose(first, drawn(0, (90, 64)) - 0.6 * np.array(gradient), atol=1e-5)
    with warned(me, BEGAN):  # So few values cannot tell.
        taped(me, **large)


@pytest.mark.extended
@on_ranks([Job(2, adapter="tensorflow")])
def test_a_tape_without_a_broadcast_is_named(me: Rank) -> None:
    for traced in (False, True):
        with warned(me, BEGAN, "'w"):
            taped(me, traced=traced, broadcasts=False, method="crossover")
        with warned(me, "still have different weights", "not broadcast"):
            taped(me, traced=traced, broadcasts=False, method="allreduce")


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_a_model_that_its_first_batch_builds_starts_from_the_roots_weights(me: Rank) -> None:
    class Lazy(keras.Model):
        def build(self, shape):
            start = keras.initializers.Constant(drawn(me.rank))
            self.kernel = self.add_weight(name="kernel", shape=(5, 4), initializer=start)

        def call(self, points):
            return points @ self.kernel

    def fitted(*callbacks):
        model = Lazy()
        model.compile(
            hvd.DistributedOptimizer(keras.optimizers.SGD(0.0), method="crossover"), "mse"
        )
        points = np.ones((12, 5), "float32")
        callbacks = [*callbacks, hvd.callbacks.GossipCallback()]
        model.fit(points, points[:, :4], batch_size=4, callbacks=callbacks, verbose=0)
        return np.array(model.kernel.numpy())

    with warned(me):
        found = fitted(hvd.callbacks.BroadcastGlobalVariablesCallback(0))
    np.testing.assert_allclose(found, drawn(0), atol=1e-6)
    with warned(me, BEGAN, "BroadcastGlobalVariablesCallback"):
        fitted()


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_the_checks_of_a_float32_model_need_no_float64_on_its_device(me: Rank) -> None:
    """Keras on PyTorch chooses an Apple GPU by itself, and that has no float64."""
    dtypes, call, every = {}, checked_steps._call, set()

    def noted(sampler, function, tensors):
        tensors = {name: one() if callable(one) else one for name, one in tensors.items()}
        dtypes.update({name: f"{getattr(one, 'dtype', '')}" for name, one in tensors.items()})
        every.add(sampler)
        return call(sampler, function, tensors)

    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(3)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01)), "mse")
    with mock.patch.object(checked_steps, "_call", noted):
        model.fit(drawn(me.rank, (8, 4)), drawn(me.rank, (8, 3)), batch_size=1, verbose=0)
    dtypes["weights"] = f"{checked_steps._weights(model.optimizer._gossip_adapter)[1].dtype}"
    for name in ("weights", "used", "before", "after"):
        assert "float32" in dtypes[name], dtypes
    assert not any(sampler.errors for sampler in every), "an error has ended the checks"
