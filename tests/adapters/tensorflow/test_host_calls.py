"""Python that a graph calls keeps its place among the graph's uses of variables."""

from __future__ import annotations

import numpy as np
import pytest
import tensorflow as tf

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.tensorflow.host_calls import call_with_variables, run_on_host, shortcut_in_graph
from gossip_hvd.tensorflow.variable_memory import TensorFlowMemory, field_of


def test_a_call_is_ordered_with_every_variable_that_the_graph_has_used():
    """A broadcast of an optimizer's state also finishes the exchange of the weights."""
    state, weight = tf.Variable(0.0), tf.Variable(0.0)

    @tf.function(autograph=False)
    def step(ones):
        weight.assign(tf.reduce_mean(ones @ ones))
        call_with_variables(lambda: weight.assign_add(1.0), [state])
        return weight + 0

    assert step(tf.ones([256, 256])) == 257


@pytest.mark.parametrize("is_open", [False, True])
def test_a_shortcut_that_is_taken_leaves_no_tensor_with_the_later_computation(is_open):
    """An update could not reuse the memory of a gradient that something still waits with."""
    given = {0: np.arange(6.0).reshape(2, 3), 1: np.float32(7)}

    @tf.function(autograph=False)
    def step(tensors):
        held = []

        def doubled(tensors):
            held.append(tf.size(tensors[0]))
            return {i: 2 * one for i, one in tensors.items()}

        found = shortcut_in_graph("model", lambda: is_open)(tensors, doubled)
        assert [one.shape for one in found.values()] == [(2, 3), ()]
        return found, held[0]

    found, held = step({i: tf.constant(one) for i, one in given.items()})
    assert held == (0 if is_open else 6)
    for i, one in given.items():
        np.testing.assert_array_equal(found[i], one if is_open else 2 * one)


def step_that_doubles_gradients(is_traced):
    """Return a function from a number to two gradients of twice that value, and its memory."""
    variables = [tf.Variable(tf.zeros(size)) for size in (1 << 16, 5)]
    layout = Layout.equal([field_of(f"{i}", one) for i, one in enumerate(variables)], 1)
    memory = TensorFlowMemory(layout, {WEIGHTS: variables, GRADIENTS: [None, None]})

    def double():
        memory.load([GRADIENTS])
        memory[GRADIENTS].view(np.float32)[...] *= 2
        memory.save([GRADIENTS])

    def step(value):
        gradients = {i: tf.fill(one.shape, value) for i, one in enumerate(variables)}
        return run_on_host(memory, [GRADIENTS], double, (), gradients)

    return tf.function(step, autograph=False) if is_traced else step, memory


@pytest.mark.parametrize("is_traced", [False, True])
def test_gradients_that_the_program_keeps_are_not_changed_by_later_steps(is_traced):
    step, _ = step_that_doubles_gradients(is_traced)
    kept = [step(tf.constant(value)) for value in (1.0, 2.0, 3.0)]
    assert [[{*one.numpy().tolist()} for one in both.values()] for both in kept] == [
        [{value}, {value}] for value in (2.0, 4.0, 6.0)
    ]


def test_gradients_return_to_a_graph_in_memory_that_the_next_step_uses_again():
    step, memory = step_that_doubles_gradients(is_traced=True)
    flat, gradients = memory[GRADIENTS], step(tf.constant(1.0))
    assert np.shares_memory(np.asarray(memoryview(gradients[0])), flat)
    del gradients
    tf.function(
        lambda: tf.numpy_function(lambda: True, [], tf.bool)
    )()  # TensorFlow frees them now.
    step(tf.constant(2.0))
    assert memory[GRADIENTS] is flat
