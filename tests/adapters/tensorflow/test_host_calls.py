"""Python that a graph calls keeps its place among the graph's uses of variables."""

from __future__ import annotations

import tensorflow as tf

from gossip_hvd.tensorflow.host_calls import call_with_variables


def test_a_call_is_ordered_with_every_variable_that_the_graph_has_used():
    """A broadcast of an optimizer's state also finishes the exchange of the weights."""
    state, weight = tf.Variable(0.0), tf.Variable(0.0)

    @tf.function(autograph=False)
    def step(ones):
        weight.assign(tf.reduce_mean(ones @ ones))
        call_with_variables(lambda: weight.assign_add(1.0), [state])
        return weight + 0

    assert step(tf.ones([256, 256])) == 257
