"""``join`` after uneven data: ranks without data add gradients of zero, or say at once why not."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, LAYERS, assert_nodes_agree, backend, lines, on, values
from launch import launch
from rank import Rank
from ranks import Job, on_ranks
from warned import warned

import gossip_hvd.keras as hvd

RATE, SHORT, LONG = 0.125, 2, 6


def mean_output(ones, output):
    return ones * output


def joined(me: Rank, layer, *, eagerly: bool = False, **options):
    """The weights after rank 1 has had more batches; each adds 1 to the first one's gradient."""
    model = keras.Sequential([keras.Input((1,)), layer, LAYERS.Flatten()])
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(RATE), **options)
    model.compile(optimizer, mean_output, run_eagerly=eagerly)
    x = np.full((LONG if me.rank == 1 else SHORT, 1), isinstance(layer, LAYERS.Dense), "float32")
    model.fit(x, np.ones_like(x), batch_size=1, verbose=0)
    assert hvd.join() in range(me.size)
    assert_nodes_agree(me, model)
    assert len(set(me.gather(int(optimizer.iterations)))) == 1
    hvd.average_variables(model.variables)
    steps = LONG + SHORT * (me.size - 1)
    np.testing.assert_allclose(values(model)[0], -RATE * steps / me.size, rtol=1e-6)


def dense():
    return LAYERS.Dense(1, kernel_initializer="zeros")


@pytest.mark.extended
@pytest.mark.release(except_rows="3x2-auto-keras-torch")
@on_ranks(on(BOTH, [Job(3, "auto", 2)]))
def test_every_batch_counts_once(me: Rank) -> None:
    with lines() as said:
        joined(me, dense())
    assert sum("batches in an epoch of fit" in line for line in said) == (me.rank == 0), said
    joined(me, dense(), eagerly=True, method="allreduce")
    joined(me, dense(), eagerly=True, backward_passes_per_step=2)
    if backend() == "tensorflow":
        joined(me, LAYERS.Embedding(3, 1, embeddings_initializer="zeros"), method="gossip_aga")


@pytest.mark.extended
@on_ranks(on(BOTH[:1], [Job(2, "world")]))
def test_with_horovods_own_average(me: Rank) -> None:
    joined(me, dense(), method="allreduce")


@on_ranks(on(BOTH[:1], [Job(2)]))
def test_join_in_a_graph_waits_in_every_run(me: Rank) -> None:
    import tensorflow as tf

    join = tf.function(lambda: hvd.join())
    for last in (0, 1):
        if me.rank == last:
            assert hvd.allreduce(1, op=hvd.Sum, name=f"alone {last}") == 1
        assert join() == last


def train_by_tape(me: Rank, *, in_graph: bool, **options):
    """Return a weight after rank 1 has had more steps; each has the gradient 1 and a metric."""
    import tensorflow as tf

    import gossip_hvd.tensorflow as tensorflow_hvd

    weight = tf.Variable(tf.zeros(3))

    def step():
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(weight)
        (gradient,) = tensorflow_hvd.DistributedGradientTape(tape, **options).gradient(
            loss, [weight]
        )
        weight.assign_sub(RATE * gradient)
        return tensorflow_hvd.allreduce(tf.ones(1), op=hvd.Sum)

    step = tf.function(step) if in_graph else step
    ranks = [int(step()[0]) for _ in range(LONG if me.rank == 1 else SHORT)]
    assert hvd.join() == 1
    assert ranks == ([me.size] * SHORT + [1] * LONG)[: len(ranks)]
    return weight


@on_ranks(on(BOTH[:1], [Job(2), Job(2, "node"), Job(2, "auto", 2), Job(3, "auto", 2)]))
def test_with_a_tape_all_ranks_end_with_the_weights_of_horovods_last_rank(me: Rank) -> None:
    steps = LONG + SHORT * (me.size - 1)
    for in_graph, method in ((True, "auto"), (False, "auto")):
        with warned(me):
            weight = train_by_tape(me, in_graph=in_graph, method=method)
        np.testing.assert_allclose(weight.numpy(), -RATE * steps / me.size, rtol=1e-6)


@on_ranks(on(BOTH[:1], [Job(2)]))
def test_a_rank_that_has_joined_keeps_gossiping_for_a_tape(me: Rank) -> None:
    weight = train_by_tape(me, in_graph=True, method="crossover")
    hvd.average_variables([weight])
    np.testing.assert_allclose(weight.numpy(), -RATE * (LONG + SHORT) / 2, rtol=1e-6)


@pytest.mark.extended
@pytest.mark.slow
def test_gossip_of_a_tape_in_a_node_of_several_ranks_is_refused_at_once() -> None:
    program = """
import tensorflow as tf
import gossip_hvd.tensorflow as hvd
hvd.init(node_size=2)
weight = tf.Variable(1.0)
for steps in (2, 1 + hvd.rank()):
    for _ in range(steps):
        with tf.GradientTape() as tape:
            loss = weight**2
        hvd.DistributedGradientTape(tape, method="crossover").gradient(loss, [weight])
    hvd.join()
    print("joined", flush=True)
"""
    outcome = launch(program, 3, limit=100.0)
    assert outcome.code, outcome.text
    assert outcome.out.count("joined") == 3, outcome.text
    assert "wrap the optimizer in hvd.DistributedOptimizer" in outcome.err, outcome.text


@pytest.mark.release
@on_ranks([Job(2, adapter="tensorflow")])
def test_announcing_the_steps_of_a_graph_changes_no_bit(me: Rank) -> None:
    """TensorFlow rewrites the update of batch norm only if nothing else reads its gradient."""

    def trained():
        keras.utils.set_random_seed(5)
        layers = keras.layers
        hidden = layers.Dense(6, activation="tanh"), layers.BatchNormalization()
        model = keras.Sequential([layers.Input((5,)), *hidden, layers.Dense(3)])
        sgd = keras.optimizers.SGD(0.05, momentum=0.9)
        model.compile(hvd.DistributedOptimizer(sgd, method="crossover"), "mse", jit_compile=False)
        x = np.random.default_rng(me.rank).standard_normal((48, 5)).astype("float32")
        callbacks = [hvd.callbacks.GossipCallback()]
        model.fit(x, x[:, :3], batch_size=4, shuffle=False, verbose=0, callbacks=callbacks)
        return [weights.tobytes() for weights in model.get_weights()]

    with mock.patch("gossip_hvd.tensorflow.keras.distributed.announce"):
        expected = trained()
    assert trained() == expected
