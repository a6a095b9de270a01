"""``recipe="sparse"`` under Keras on real ranks."""

from __future__ import annotations

from unittest.mock import patch

import numpy as np
import pytest
from any_keras import keras
from keras_models import BOTH, assert_nodes_agree, differ, on, trained
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.keras as hvd
from gossip_hvd.job import session
from gossip_hvd.methods import Sparse
from gossip_hvd.simulate import VectorSimulation
from gossip_hvd.tools.simulation.optimizers import Adam


@pytest.mark.extended
@pytest.mark.release(except_rows="3x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2), Job(3)]))
def test_fit_learns_one_shared_model(me: Rank) -> None:
    keras.utils.set_random_seed(1)
    optimizer = hvd.DistributedOptimizer(
        keras.optimizers.Adam(0.01), recipe="sparse", compression_ratio=20
    )
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
    model = trained(me, optimizer, epochs=8, callbacks=callbacks)
    assert not differ(assert_nodes_agree(me, model))
    losses = model.history.history["loss"]
    assert np.mean(me.gather(losses[-1] - losses[0])) < 0
    assert optimizer.gossip.state_dict()["state"]["ratio"] == 20


@pytest.mark.extended(except_rows="2x1-auto-keras-torch")
@on_ranks(on(BOTH, [Job(2)]))
def test_fit_has_the_lead_of_the_simulation_also_with_merges(me: Rank) -> None:
    """The loss is linear in the weights, so the gradients are the inputs."""
    inputs = np.random.default_rng(0).standard_normal((2, 8, 256), np.float32)
    layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((256,)), layer])
    adam = keras.optimizers.Adam(0.01, epsilon=1e-12)
    optimizer = hvd.DistributedOptimizer(adam, recipe="sparse", timing="blocking", turns=1)
    model.compile(optimizer, lambda _, predicted: predicted)
    merge = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda step, logs: step % 3 or hvd.average_variables(model.weights)
    )
    callbacks = [merge, hvd.callbacks.GossipCallback(merge=None)]
    model.fit(inputs[me.rank], np.zeros((8, 1)), 1, shuffle=False, verbose=0, callbacks=callbacks)
    method, plain = Sparse(turns=1).fitted("Adam").with_momentum(0.9), Adam(epsilon=1e-12)
    expected = VectorSimulation.of_vector(2, method, 256, slots=Adam.slots)
    for step in range(8):
        expected.train(lambda _, step=step: inputs[:, step], lambda a: plain.step(a, 0.01))
    np.testing.assert_allclose(layer.get_weights()[0][:, 0], expected.values()[me.rank], atol=1e-3)


@pytest.mark.extended
@on_ranks(on(BOTH[:1], [Job(2)]))
def test_a_tape_in_a_graph_gets_one_model_from_different_starts(me: Rank) -> None:
    import tensorflow as tf

    import gossip_hvd.tensorflow as plain

    weights = tf.Variable(np.full(5000, me.rank, np.float32))

    @tf.function
    def step() -> None:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum((weights - 3.0 - me.rank) ** 2)
        tape = plain.DistributedGradientTape(tape, recipe="sparse", compression_ratio=20)
        weights.assign_sub(0.02 * tape.gradient(loss, [weights])[0])

    for _ in range(40):
        step()
    plain.gossip_of([weights]).average_parameters()
    assert not differ(me.gather(weights.numpy()))
    assert 2 < weights.numpy().mean() < 4


@on_ranks(on(BOTH[:1], [Job(2)]))
def test_a_broadcast_sends_only_the_variables_that_differ(me: Rank) -> None:
    layer = keras.layers.Dense(7, kernel_initializer="ones")
    operations = session.current().operations
    layer.build((None, 100))
    layer.bias.assign(np.full(7, me.rank, np.float32))
    with patch.object(operations, "submit", wraps=operations.submit) as send:
        hvd.broadcast_variables(layer.variables, root_rank=1)
    assert [one.size for call in send.call_args_list for one in call.args[2]] == [7 * 4]
    assert layer.get_weights()[1].tolist() == [1] * 7
