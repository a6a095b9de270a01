"""Finds out what the operations of a training step wait for, from the graph that is traced."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf
from tensorflow.python.framework import ops

CALLS = ("PartitionedCall", "StatefulPartitionedCall")

GRADIENT_SCOPE = re.compile(r"(gradient_tape|gradients)(_\d+)?/")
"""Matches the names of backward's operations. TensorFlow numbers a scope that is opened again."""


class BackwardPositions:
    """Tells how many results backward must have computed before the graph has a tensor.

    It follows the edges that the graph has now. TensorFlow adds those that keep stateful operations
    and the uses of a variable in order only when the trace ends; see ``when_traced``.
    """

    def __init__(self) -> None:
        self._first_output: dict[Any, int] = {}
        self._in_backward: set[Any] = set()
        count = 0
        for operation in tf.compat.v1.get_default_graph().get_operations():
            if operation.inputs and _computes_gradients(operation):
                self._in_backward.add(operation)
                self._first_output[operation] = count + 1
                count += max(1, len(operation.outputs))
                continue
            awaited = [self._of_operation(one) for one in operation.control_inputs]
            self._first_output[operation] = max([self.of(operation.inputs), *awaited])

    def of(self, tensors: Iterable[Any]) -> int:
        """Return the position at which all of these tensors exist; 0 if none needs backward."""
        symbolic = (one for one in tensors if hasattr(one, "value_index"))
        return max((self._of_output(one.op, one.value_index) for one in symbolic), default=0)

    def _of_operation(self, operation: Any) -> int:
        last = len(operation.outputs) - 1 if operation.type in CALLS else 0
        return self._of_output(operation, max(0, last))

    def _of_output(self, operation: Any, index: int) -> int:
        """The function for a backward pass is inlined, and gives one result after the other."""
        return self._first_output.get(operation, 0) + index * (operation in self._in_backward)


def _computes_gradients(operation: Any) -> bool:
    if operation.type in CALLS:  # TensorFlow inlines a function, unless XLA compiles it.
        attributes = operation.node_def.attr
        return "backward" in attributes["f"].func.name and not attributes["_XlaMustCompile"].b
    return GRADIENT_SCOPE.search(operation.name) is not None


def when_traced(action: Callable[[], None]) -> None:
    """Call a function when the graph that is being traced has all its operations and edges."""
    ops.add_exit_callback_to_default_func_graph(action)


def start_of_backward(gradients: Sequence[Any]) -> list[Any]:
    """Return the first of these gradients to be computed, and all that brings the step's data."""
    graph, positions = tf.compat.v1.get_default_graph(), BackwardPositions()
    computed = [gradient for gradient in gradients if positions.of([gradient])]
    # The operations of a ``tf.custom_gradient`` have no positions, but are traced in their order.
    traced = {operation: place for place, operation in enumerate(graph.get_operations())}
    computed.sort(key=lambda one: (positions.of([one]), traced[one.op]))
    first = computed[:1] or gradients
    batches = [one for one in graph.get_operations() if one.type.startswith("IteratorGetNext")]
    arguments = [tensor for tensor in graph.inputs if tensor.dtype != tf.resource]
    return [*first, *batches, *arguments]


def not_inlined(trace: Callable[[], Any]) -> Any:
    """Return a branch that is one operation; each step visits all operations of an inlined one."""
    return tf.function(trace, autograph=False, experimental_attributes={"_noinline": True})


def stateful_marker() -> Any:
    """Trace an operation that does nothing, in order with the graph's calls of Python.

    A branch that uses variables is kept in order only with their other uses.
    """
    with tf.device("/cpu:0"):
        return tf.raw_ops.Assert(condition=True, data=[""])
