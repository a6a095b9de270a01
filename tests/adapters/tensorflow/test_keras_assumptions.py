"""Keras and the tape in programs that assume what holds with Horovod; see the tests of PyTorch."""

from __future__ import annotations

import numpy as np
import pytest
from any_keras import apply, keras
from keras_models import BOTH, backend, compiled, data, on, small
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd

TAPE = [Job(2, adapter="tensorflow")]


def equal_everywhere(me, variables):
    mine = [np.array(v.numpy()).tolist() for v in variables]
    return all(one == mine for one in me.gather(mine))


@pytest.mark.extended(except_rows="2x1-node-keras-torch")
@pytest.mark.release(except_rows="2x1-node")
@on_ranks(on(BOTH, [Job(2, "node"), Job(2, "node", 2), Job(2, "world")]))
def test_ranks_with_different_rates_are_named_and_not_merged(me: Rank) -> None:
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1), method="allreduce")
    model = compiled(optimizer, small())
    with warned(me):
        model.fit(*data(me.rank), batch_size=8, verbose=0)
    assert optimizer.gossip.merged
    with warned(me, "ranks 0 and 1", "still have different weights", "a learning rate"):
        if me.rank == 1:
            optimizer.learning_rate = 0.01
        model.fit(*data(me.rank), batch_size=8, verbose=0)
    assert not equal_everywhere(me, model.weights)
    assert not optimizer.gossip.merged
    hvd.average_variables(model.weights)
    assert equal_everywhere(me, model.weights)
    assert optimizer.gossip.merged
    with warned(me):
        model.train_on_batch(*data(me.rank, 16))
    assert not optimizer.gossip.merged


def taped_steps(me, optimizer, change=lambda grads: grads, *, traced=False, **options):
    import tensorflow as tf

    import gossip_hvd.tensorflow as hvd_tf

    weights = [tf.Variable(tf.fill((5, 4), 0.1), name=name) for name in "ab"]

    def step(x):
        with tf.GradientTape() as tape:
            loss = sum(tf.reduce_mean((w - x) ** 2) for w in weights)
        grads = hvd_tf.DistributedGradientTape(tape, **options).gradient(loss, weights)
        optimizer.apply_gradients(zip(change(grads), weights, strict=True))

    optimizer.build(weights)
    step = tf.function(step) if traced else step
    for x in np.random.default_rng(me.rank).normal(size=(5, 5, 4)).astype("float32"):
        step(tf.constant(x))
    return weights


@pytest.mark.extended
@on_ranks(TAPE)
def test_a_tape_is_checked_too(me: Rank) -> None:
    import gossip_hvd.tensorflow as hvd_tf

    def owners(grads):
        return [hvd_tf.broadcast(g / 2, i, name=f"update{i}") for i, g in enumerate(grads)]

    sgd, gossip = keras.optimizers.SGD, {"method": "crossover"}
    for traced in (False, True):
        with warned(me, "same gradient", 'recipe="accurate"'):
            taped_steps(me, sgd(0.1), owners, traced=traced, **gossip)
    with warned(me):
        taped_steps(me, sgd(0.1), owners, recipe="accurate")
        taped_steps(me, keras.optimizers.Adam(0.1, clipnorm=0.1), **gossip)
    with warned(me, "still have different weights", "hyperparameter"):
        weights = taped_steps(me, sgd(0.1, 0.5 + me.rank / 4), traced=True, method="allreduce")
    assert not hvd_tf.gossip_of(weights).merged


@on_ranks(on(BOTH, [Job(2)]))
def test_a_merge_leaves_rank_local_variables_alone(me: Rank) -> None:
    shared, table, frozen = (
        keras.Variable(np.full(4, me.rank, "float32"), name=name)
        for name in ("shared", "table", "frozen")
    )
    ones = [keras.ops.ones(4)]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.5), method="none")
    apply(optimizer, ones, [shared])
    apply(keras.optimizers.SGD(0.5), ones, [table])
    with warned(me, "table", "local to a rank"):
        hvd.average_variables([shared, table, frozen])
    assert [float(v.numpy()[0]) for v in (shared, table, frozen)] == [0.0, me.rank - 0.5, 0.5]


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_rare_rows_are_named(me: Rank) -> None:
    cases = [(keras.optimizers.Adam, ("table", "8 of the 1000 rows", 'method="auto"'))]
    cases += [(keras.optimizers.SGD, ())] * (backend() == "torch")
    for kind, words in cases:
        layers = [keras.Input((1,), dtype="int32"), keras.layers.Embedding(1000, 3, name="table")]
        model = keras.Sequential([*layers, keras.layers.Flatten()])
        compiled(hvd.DistributedOptimizer(kind(), method="crossover"), model)
        rows = np.arange(32, dtype="int32") + 32 * me.rank
        with warned(me, *words):
            model.fit(rows[:, None], rows % 3, batch_size=8, verbose=0)
