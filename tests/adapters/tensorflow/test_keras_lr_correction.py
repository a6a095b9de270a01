"""``lr_correction`` under Keras: steps have all-reduce's length, and the script sees nothing."""

from __future__ import annotations

from importlib import import_module

import numpy as np
import pytest
from any_keras import apply, keras
from rank import Rank
from ranks import Job, on_ranks
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
STEPS = 48


def network(width=64):
    keras.utils.set_random_seed(0)
    layers = [keras.layers.Dense(units, "tanh", use_bias=False) for units in (width, width, 8)]
    return keras.Sequential([keras.Input((32,)), *layers])


def noise(steps):
    """Batches of 4 rows, whose gradients are noise; the first input is zero."""
    random = np.random.default_rng(hvd.rank())
    inputs = random.normal(size=(4 * steps, 32)) * (np.arange(32) > 0)
    return inputs.astype(np.float32), 9 * random.normal(size=(4 * steps, 8)).astype(np.float32)


def fitted(optimizer, steps=STEPS, width=64, jit_compile=False, **options):
    model, options = network(width), {"method": "crossover", **options}
    model.compile(hvd.DistributedOptimizer(optimizer, **options), "mse", jit_compile=jit_compile)
    model.fit(*noise(steps), batch_size=4, shuffle=False, verbose=0)
    return model


def distance(model):
    hvd.average_variables(model.weights)
    pairs = zip(model.get_weights(), network().get_weights(), strict=True)
    return np.sqrt(sum(np.square(a - b).sum() for a, b in pairs))


def assert_moves_as_far(make, **options):
    ours = distance(fitted(make(), lr_correction=True, **options))
    ratio = ours / distance(fitted(make(), method="allreduce", **options))
    assert 0.88 < ratio < 1.12, ratio  # Without the option it is 0.71.


@on_ranks(BOTH)
def test_adamw_has_all_reduces_steps_its_decay_and_the_users_rate(me: Rank) -> None:
    model = fitted(keras.optimizers.AdamW(1e-4, weight_decay=10.0), lr_correction=True)
    optimizer = model.optimizer
    assert me.gather(optimizer.gossip.lr_factor) == [optimizer.gossip.lr_factor] * 2
    assert optimizer.gossip.lr_factor > 1.3
    config = optimizer.get_config()
    assert (config["learning_rate"], config["weight_decay"]) == (pytest.approx(1e-4), 10.0)
    decayed = 0.999**STEPS * network().get_weights()[0][0]  # This row gets no gradient.
    np.testing.assert_allclose(model.get_weights()[0][0], decayed, rtol=1e-4)
    assert_moves_as_far(lambda: keras.optimizers.Adam(1e-4))


@pytest.mark.extended
@on_ranks(GRAPH)
def test_other_optimizers_move_as_far_as_under_all_reduce(me: Rank) -> None:
    optimizers = keras.optimizers
    schedule = optimizers.schedules.ExponentialDecay(1e-4, 100, 0.5)
    assert_moves_as_far(lambda: optimizers.SGD(0.01, global_clipnorm=0.1))
    assert_moves_as_far(lambda: optimizers.LossScaleOptimizer(optimizers.Adam(schedule)))
    assert_moves_as_far(lambda: optimizers.Adam(1e-4), jit_compile=True)
    assert_moves_as_far(lambda: optimizers.Lion(3e-5), steps=2 * STEPS, backward_passes_per_step=2)
    if KERAS_2:
        assert_moves_as_far(lambda: optimizers.legacy.Adam(schedule))
        assert_moves_as_far(lambda: optimizers.Adam(schedule, jit_compile=True))


@pytest.mark.extended
@on_ranks(BOTH)
def test_sgd_that_is_not_clipped_keeps_its_bits(me: Rank) -> None:
    with_it, without = (
        fitted(keras.optimizers.SGD(0.01, clipnorm=1e3), 9, lr_correction=one)
        for one in (True, False)
    )
    np.testing.assert_equal(with_it.get_weights(), without.get_weights())


@pytest.mark.extended
@on_ranks(BOTH)
def test_predicted_steps_have_the_corrected_rate(me: Rank) -> None:
    """Two nodes have equal weights after a round, unless a prediction was wrong."""
    with warned(me):
        optimizer = keras.optimizers.AdamW(1e-3, global_clipnorm=1e6)
        model = fitted(optimizer, 9, width=1024, lr_correction=True)
    assert optimizer.gossip.lr_factor > 1.2
    assert optimizer._gossip_adapter.overlap.source.trust.regular > 4
    for ours, theirs in zip(*me.gather(model.get_weights()), strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)


@pytest.mark.extended
@on_ranks(GRAPH)
def test_a_tape_corrects_the_optimizer_that_it_feeds(me: Rank) -> None:
    tf, api = import_module("tensorflow"), import_module("gossip_hvd.tensorflow")

    def trained(**options):
        model, optimizer = network(), keras.optimizers.Adam(1e-4)

        @tf.function(autograph=False)
        def step(inputs, labels):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(model(inputs) - labels))
            tape, variables = api.DistributedGradientTape(tape, **options), model.trainable_weights
            apply(optimizer, tape.gradient(loss, variables), variables)

        for batch in zip(*(np.split(one, STEPS) for one in noise(STEPS)), strict=True):
            step(*batch)
        return distance(model)

    assert 0.88 < trained(lr_correction=True) / trained(method="allreduce") < 1.12


@on_ranks(BOTH)
def test_a_second_moment_from_all_reduce_gets_no_factor_and_a_nodes_own_does(me: Rank) -> None:
    trained = fitted(keras.optimizers.Adam(1e-5), 16, lr_correction=False).optimizer
    for multiple, least, most in (0.25, 1.0, 1.1), (2.0, 1.25, 1.42):
        resumed = hvd.DistributedOptimizer(
            keras.optimizers.Adam(1e-5), method="crossover", lr_correction=True
        )
        model = network()
        model.compile(resumed, "mse", jit_compile=False)
        resumed.build(model.trainable_weights)
        resumed.iterations.assign(10_000)
        for new, old in zip(resumed._velocities, trained._velocities, strict=True):
            new.assign(old * (multiple / (1 - 0.999**16)))
        model.fit(*noise(8), batch_size=4, shuffle=False, verbose=0)
        assert least <= resumed.gossip.lr_factor <= most, multiple


@on_ranks(GRAPH)
def test_an_optimizer_whose_mean_square_starts_at_one_is_named(me: Rank) -> None:
    class FromOnes(keras.optimizers.RMSprop):
        def build(self, variables):
            super().build(variables)
            for square in self._velocities:
                square.assign(np.ones(square.shape, np.float32))

    with warned(me, "lr_correction has no effect with", "only large gradients"):
        assert fitted(FromOnes(1e-4), 6, lr_correction=True).optimizer.gossip.lr_factor == 1


@on_ranks(GRAPH)
def test_without_the_option_the_users_own_class_takes_no_further_steps(me: Rank) -> None:
    stepped = set()

    class Recording(keras.optimizers.Adam):
        def update_step(self, gradient, variable, *rate):
            stepped.add(tuple(variable.shape))
            super().update_step(gradient, variable, *rate)

    model = fitted(Recording(1e-4), 2)
    assert stepped == {tuple(weights.shape) for weights in model.weights}
