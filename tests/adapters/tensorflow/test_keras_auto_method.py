"""``method="auto"`` under Keras: one traced step all-reduces, gossips and merges."""

from __future__ import annotations

from importlib import import_module

import numpy as np
import pytest
from any_keras import keras
from rank import Rank
from ranks import Job, on_ranks
from slow_link import slow_link
from warned import warned
from which_keras import KERAS_2

import gossip_hvd.keras as hvd
from gossip_hvd.auto.findings import DATA_SKEW, Finding
from gossip_hvd.auto.policy import TRIAL

pytestmark = pytest.mark.oldest

GRAPH = [Job(2, adapter="tensorflow")]
BOTH = GRAPH if KERAS_2 else [*GRAPH, Job(2, adapter="keras-torch")]
FAST, SLOW = (1.0, 0.001), (1.0, 12.0)
ROWS, WIDTH = 8, 192


def network():
    keras.utils.set_random_seed(0)
    return keras.Sequential([keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH) for _ in range(3))])


class Training:
    """A regression with Adam; with ``skew`` the inputs of each node have a mean of their own."""

    def __init__(self, me, method="auto", skew=0.0, steps_per_execution=1, kind="Adam"):
        self.me, self.model, self.random = me, network(), np.random.default_rng(me.rank)
        self.shift = skew * self.random.normal(size=WIDTH)
        optimizer = hvd.DistributedOptimizer(getattr(keras.optimizers, kind)(1e-4), method=method)
        self.model.compile(optimizer, "mse", steps_per_execution=steps_per_execution)
        self.gossip = self.model.optimizer.gossip

    def train(self, steps):
        inputs = (self.random.normal(size=(ROWS * steps, WIDTH)) + self.shift).astype(np.float32)
        self.model.fit(inputs, inputs, batch_size=ROWS, shuffle=False, verbose=0)
        return self

    def until(self, method):
        for _ in range(14):
            if self.train(TRIAL).gossip.method.name == method:
                return self
        raise AssertionError(f"it has not changed to {method}")

    @property
    def values(self):
        variables = [*self.model.weights, *self.model.optimizer.variables]
        return np.concatenate([np.ravel(one.numpy()) for one in variables])

    @property
    def is_equal_everywhere(self):
        return len(set(self.me.gather(self.values.tobytes()))) == 1


@on_ranks(BOTH)
def test_on_a_fast_link_it_has_the_values_of_the_all_reduce(me: Rank) -> None:
    with slow_link(*FAST), warned(me):
        auto, exact = (Training(me, one).train(3 * TRIAL) for one in ("auto", "allreduce"))
    assert auto.gossip.method.name == "allreduce"
    np.testing.assert_allclose(auto.values, exact.values, atol=1e-6)


@on_ranks(BOTH)
def test_one_step_function_gossips_and_then_merges_weights_and_state(me: Rank) -> None:
    in_one_call = 1 if me.job.adapter == "keras-torch" else 4
    with slow_link(*SLOW):
        run = Training(me, steps_per_execution=in_one_call).until("crossover")
        assert not run.train(4).is_equal_everywhere
        run.gossip._model.engine.tuner.take_finding(Finding(DATA_SKEW, 0, "the data have changed"))
        assert run.until("rounded_allreduce").train(4).is_equal_everywhere


@on_ranks(BOTH)
def test_skew_is_found_before_any_gossip(me: Rank) -> None:
    with slow_link(*SLOW) as told, warned(me):
        assert Training(me, skew=1.0).train(3 * TRIAL + 1).is_equal_everywhere
    assert sum("since the nodes' data differ" in line for line in told) == (me.rank == 0)


@on_ranks(GRAPH)
def test_an_optimizer_that_overwrites_the_weights_keeps_the_all_reduce(me: Rank) -> None:
    with slow_link(*SLOW) as told:
        assert Training(me, kind="Ftrl").train(3 * TRIAL + 1).is_equal_everywhere
    assert any("Ftrl would overwrite mixed weights" in line for line in told)


@on_ranks(GRAPH)
def test_a_tape_chooses_among_the_all_reduces(me: Rank) -> None:
    tf, tapes = import_module("tensorflow"), import_module("gossip_hvd.tensorflow")
    model, optimizer = network(), keras.optimizers.Adam(1e-3)

    @tf.function
    def step(inputs):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(inputs) - inputs))
        tape = tapes.DistributedGradientTape(tape, method="auto")
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))

    with slow_link(*SLOW) as told:
        for inputs in np.random.default_rng(me.rank).normal(size=(3 * TRIAL, ROWS, WIDTH)):
            step(inputs.astype(np.float32))
    assert len(set(me.gather(model.get_weights()[0].tobytes()))) == 1
    assert any("levels=5" in line and "a gradient tape" in line for line in told)


@on_ranks(GRAPH)
def test_a_tape_without_a_broadcast_is_told_of_it_and_promised_no_merge(me: Rank) -> None:
    tf, tapes = import_module("tensorflow"), import_module("gossip_hvd.tensorflow")
    weights = tf.Variable(np.random.default_rng(me.rank).normal(size=WIDTH))
    with warned(me, "still have different weights", "not broadcast at the start"):
        for _ in range(8):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(weights))
            tape = tapes.DistributedGradientTape(tape, method="auto")
            weights.assign_sub(0.1 * tape.gradient(loss, [weights])[0])
    assert len(set(me.gather(weights.numpy().tobytes()))) == 2
