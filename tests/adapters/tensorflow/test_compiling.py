"""What XLA cannot compile is found before the first step, also if the batch size is unknown."""

from __future__ import annotations

import pytest
import tensorflow as tf

from gossip_hvd.tensorflow.compiling import CompiledCall


def mean(rows):
    return tf.reduce_mean(rows)


def grows_in_a_loop(rows):
    """XLA has all of these operations, but a loop must keep its shapes."""
    (grown,) = tf.while_loop(
        lambda one: tf.reduce_sum(one) < 20,
        lambda one: [tf.concat([one, one], 0)],
        [rows],
        shape_invariants=[tf.TensorShape([None, 2])],
    )
    return tf.reduce_mean(grown)


@pytest.mark.parametrize("batch_size", [3, None])
@pytest.mark.parametrize("function", [mean, grows_in_a_loop])
def test_a_function_is_compiled_or_has_an_obstacle(function, batch_size):
    obstacles = []

    @tf.function(input_signature=[tf.TensorSpec([batch_size, 2])], autograph=False)
    def step(rows):
        call = CompiledCall(function, rows, "tried")
        obstacles.append(call.obstacle)
        return function(rows) if call.obstacle else call()

    assert step(tf.ones([3, 2])) == 1
    (obstacle,) = obstacles
    assert ("XLA cannot compile" in obstacle) if function is grows_in_a_loop else not obstacle
    assert ("unknown dimension" in obstacle) == (bool(obstacle) and batch_size is None)
