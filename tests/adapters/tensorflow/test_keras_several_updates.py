"""Steps with several updates, and several steps in one call, before the first broadcast."""

from __future__ import annotations

import numpy as np
import pytest
import tensorflow as tf
from any_keras import apply, keras
from keras_models import on
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd

TWO_NODES, UNEVEN = on(["tensorflow"], [Job(2), Job(3, "auto", 2)])
POINTS = np.ones((24, 5), "float32")


def drawn(rank):
    return np.random.default_rng(rank).normal(size=(5, 5)).astype("float32")


def dense(rank):
    start = keras.initializers.Constant(drawn(rank))
    return keras.layers.Dense(5, use_bias=False, kernel_initializer=start)


class Holder(keras.Model):
    """Is never built itself, like a GAN. Each step updates its network ``updates`` times."""

    def __init__(self, rank, updates=1, *, is_lazy=False):
        super().__init__()
        self.net, self.repeats = dense(rank), updates
        if not is_lazy:
            self.net(POINTS)

    def train_step(self, points):
        for _ in range(self.repeats):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(self.net(points) ** 2)
            self.optimizer.apply_gradients(
                [(tape.gradient(loss, self.net.kernel), self.net.kernel)]
            )
        return {"loss": loss}


def fitted(model, rate=0.0, root=0, steps=1, **options):
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(rate), method="crossover", **options)
    model.compile(optimizer=optimizer, steps_per_execution=steps)
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(root)]
    model.fit(tf.data.Dataset.from_tensor_slices(POINTS).batch(2), callbacks=callbacks, verbose=0)
    hvd.average_parameters(model)
    return model.net.kernel.numpy()


@on_ranks([TWO_NODES])
def test_the_networks_in_an_unbuilt_model_train_from_the_roots_weights(me: Rank) -> None:
    with warned(me):
        found = fitted(Holder(me.rank, updates=2), rate=0.01, steps=3)
    expected = drawn(0)
    for _ in range(24):  # All ranks have the same data.
        expected = expected - 0.01 * 2 / 5 * expected.sum(0)
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.extended(except_rows="2x1")
@on_ranks([TWO_NODES, UNEVEN])
def test_variables_that_the_first_call_makes_get_the_roots_values(me: Rank) -> None:
    last = me.size - 1
    for root, is_lazy, options in ((0, me.rank > 0, {}), (last, True, {"timing": "delayed"})):
        with warned(me):
            found = fitted(Holder(me.rank, is_lazy=is_lazy), root=root, steps=6, **options)
        np.testing.assert_allclose(found, drawn(root), atol=1e-5)


@on_ranks([TWO_NODES])
def test_a_loop_may_broadcast_after_a_first_step_of_two_updates(me: Rank) -> None:
    weight = keras.Variable(drawn(me.rank))
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), method="crossover")
    with warned(me):
        for _ in range(2):
            apply(optimizer, [tf.ones((5, 5))], [weight])
        hvd.broadcast_variables([weight], root_rank=0)
        np.testing.assert_allclose(weight.numpy(), drawn(0) - 0.02, atol=1e-5)
        for _ in range(4):
            apply(optimizer, [tf.ones((5, 5))], [weight])
        hvd.average_parameters([weight])


@on_ranks([TWO_NODES])
def test_updates_of_one_part_after_the_other_are_named(me: Rank) -> None:
    for parts, words in (("a b", ["send the model twice"]), ("ab ab", []), ("ac bc", [])):
        weights = {name: keras.Variable(drawn(0), name=name) for name in "abc"}
        optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.0), method="crossover")
        optimizer.build([*weights.values()])
        with warned(me, *words):
            for part in 2 * parts.split():
                apply(optimizer, [tf.ones((5, 5))] * len(part), [weights[name] for name in part])
        hvd.average_parameters([*weights.values()])
