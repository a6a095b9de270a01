"""With ``jit_compile=True``, XLA compiles all of a step but the exchange."""

from __future__ import annotations

import numpy as np
import pytest
import tensorflow as tf
from any_keras import apply, keras
from keras_models import assert_nodes_agree, compiled, data, lines, on, sgd, small, trained, values
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.host_calls import in_xla

PAIR = on(["tensorflow"], [Job(2)])


@pytest.mark.release
@on_ranks(on(["tensorflow"], [Job(3, "auto", 2)]))
def test_backward_and_update_are_compiled_and_give_the_same_weights(me: Rank) -> None:
    seen, found = {}, []

    def loss(labels, scores):
        seen["loss"] = in_xla()
        return keras.losses.sparse_categorical_crossentropy(labels, scores, from_logits=True)

    class Watched(keras.optimizers.SGD):
        def update_step(self, *arguments):
            seen["update"] = in_xla()
            super().update_step(*arguments)

    model = small()
    start = model.get_weights()
    for jit_compile in (True, False):
        model.set_weights(start)
        optimizer = hvd.DistributedOptimizer(Watched(0.1, momentum=0.9))
        model.compile(optimizer, loss, metrics=["accuracy"], jit_compile=jit_compile)
        history = model.fit(*data(me.rank), batch_size=12, shuffle=False, verbose=0).history
        assert seen == {"loss": jit_compile, "update": jit_compile}
        assert_nodes_agree(me, model)
        found.append([*values(model), *history["loss"], *history["accuracy"]])
    np.testing.assert_allclose(*found, atol=1e-5)


@pytest.mark.extended
@on_ranks(PAIR)
def test_a_step_that_reads_its_updated_weights_is_not_compiled(me: Rank) -> None:
    class Reading(keras.Sequential):
        def train_step(self, batch):
            super().train_step(batch)
            return {"bias": tf.convert_to_tensor(self.trainable_weights[-1])[0]}

    model = Reading([keras.Input((6,)), keras.layers.Dense(3)])
    with lines() as said:
        trained(me, sgd(), model, jit_compile=True)
    assert model.history.history["bias"] == [model.get_weights()[-1][0]]
    assert sum("uses variables after their update" in line for line in said) == (me.rank == 0)


@pytest.mark.extended
@on_ranks(PAIR)
def test_gradients_in_variables_are_read_before_the_step_clears_them(me: Rank) -> None:
    total = tf.Variable(tf.zeros(3))

    class Accumulating(keras.Sequential):
        def train_step(self, batch):
            total.assign_add(tf.ones(3))
            self.optimizer.apply_gradients([(total, self.trainable_weights[-1])])
            total.assign(tf.zeros(3))
            return {"compiled": tf.constant(float(in_xla()))}

    model = Accumulating([keras.Input((6,)), keras.layers.Dense(3)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.5)), jit_compile=True)
    model.optimizer.build(model.trainable_weights)
    assert model.train_on_batch(*data(me.rank), return_dict=True)["compiled"]
    np.testing.assert_array_equal(model.get_weights()[-1], [-0.5] * 3)


@pytest.mark.extended
@on_ranks(PAIR)
def test_a_step_in_a_function_of_its_own_keeps_its_update(me: Rank) -> None:
    model = compiled(sgd(), small(), jit_compile=True)
    model.train_step = tf.function(model.train_step, autograph=False)
    with lines() as said:
        model.train_on_batch(*data(me.rank))
    assert model.optimizer.gossip.round == 1
    assert sum("jit_compile is set to False" in line for line in said) == (me.rank == 0)


@on_ranks(PAIR)
def test_a_compiled_function_around_the_exchange_is_refused(me: Rank) -> None:
    model = compiled(sgd(), small())

    @tf.function(jit_compile=True, autograph=False)
    def step():
        apply(model.optimizer, [tf.ones_like(v) for v in model.weights], model.weights)

    with pytest.raises(ConfigError, match="jit_compile=False"):
        step()


@pytest.mark.extended
@on_ranks(PAIR)
def test_a_train_step_that_asks_for_xla_itself_is_compiled_in_parts(me: Rank) -> None:
    class Plain(keras.Sequential):
        def train_step(self, batch):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(self(batch[0]) ** 2)
            shown = tf.constant(100.0) if loss > 100 else loss  # It needs AutoGraph.
            weights = self.trainable_weights
            apply(self.optimizer, tape.gradient(loss, weights), weights)
            return {"shown": shown, "compiled": tf.constant(float(in_xla()))}

    class Decorated(Plain):
        train_step = tf.function(Plain.train_step, jit_compile=True)

    found, batch = [], tuple(map(tf.constant, data(me.rank)))
    for kind in (Decorated, Plain):
        keras.utils.set_random_seed(1)
        model = kind([keras.Input((6,)), keras.layers.Dense(3)])
        model.compile(sgd())
        if kind is Plain:
            model.train_step = tf.function(model.train_step)
        with lines() as said:
            logs = [model.train_on_batch(*batch, return_dict=True), model.train_step(batch)]
        assert [bool(one["compiled"]) for one in logs] == [kind is Decorated] * 2
        assert not [line for line in said if "jit_compile" in line]
        assert model.optimizer.gossip.round == 2
        assert_nodes_agree(me, model)
        found.append(values(model))
    np.testing.assert_allclose(*found, atol=1e-6)


@pytest.mark.extended
@on_ranks(PAIR)
def test_such_a_train_step_runs_uncompiled_if_it_cannot_be_split(me: Rank) -> None:
    class Averaging(keras.Sequential):
        @tf.function(jit_compile=True)
        def train_step(self, batch):
            weights = self.trainable_weights
            apply(self.optimizer, [tf.ones_like(one) for one in weights], weights)
            return {"rank": hvd.allreduce(tf.constant(float(me.rank)))}

    model = Averaging([keras.Input((6,)), keras.layers.Dense(3)])
    model.compile(sgd(), jit_compile=True)
    with lines() as said:
        assert model.train_on_batch(*data(me.rank), return_dict=True) == {"rank": 0.5}
    assert model.optimizer.gossip.round == 1
    assert sum("jit_compile is set to False" in line for line in said) == (me.rank == 0)
