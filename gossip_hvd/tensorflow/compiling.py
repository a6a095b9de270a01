"""Traces a function for XLA, and asks XLA whether it can compile it, before anything runs."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from gossip_hvd.tensorflow.host_calls import trying_xla

GUESSED_SIZE = 32
"""Stands for a dimension that the graph does not know yet, such as the size of the batch."""


class CompiledCall:
    """A call of a function that XLA compiles, from the graph that is being traced.

    Args:
        function: is traced here, without AutoGraph. The trace is never run if there is an obstacle.
        argument: a structure of tensors; the function may use no others of the outer graph.
        name: of the function's graph.

    Attributes:
        graph: the function's.
        obstacle: why the function cannot be compiled, as a clause; empty if it can.
    """

    def __init__(self, function: Callable[[Any], Any], argument: Any, name: str) -> None:
        self._function, self._argument = function, argument
        self._leaves = tf.nest.flatten(argument, expand_composites=True)
        self._tensors = {i: one for i, one in enumerate(self._leaves) if isinstance(one, tf.Tensor)}
        self._specs = [tf.TensorSpec(one.shape, one.dtype) for one in self._tensors.values()]
        self.obstacle = ""

        def traced(*tensors: Any) -> Any:
            return self._trace(tensors)

        traced.__name__ = name
        self._compiled = tf.function(traced, self._specs, autograph=False, jit_compile=True)
        token = trying_xla.set(True)
        try:
            self._concrete = self._compiled.get_concrete_function()
            self.graph = self._concrete.graph
            self.obstacle = self.obstacle or _why_it_leaves(self.graph) or self._ask_xla()
        finally:
            trying_xla.reset(token)

    def __call__(self) -> Any:
        """Add the call to the outer graph, and return the function's result."""
        return self._concrete(*self._tensors.values())

    def _trace(self, tensors: tuple[Any, ...]) -> Any:
        given = dict(zip(self._tensors, tensors, strict=True))
        leaves = [given.get(i, leaf) for i, leaf in enumerate(self._leaves)]
        argument = tf.nest.pack_sequence_as(self._argument, leaves, expand_composites=True)
        try:
            return self._function(argument)
        except Exception as error:  # A trace must end, or its new variables are never initialized.
            self.obstacle = f"raises {type(error).__name__} when it is traced for XLA"
            return None

    def _ask_xla(self) -> str:
        """Translate the function for XLA, which takes a small part of the time of compiling it.

        Every error is an obstacle, also one that a guessed size may have caused: it could hide
        another, which would end the training in its first step.
        """
        try:
            with tf.init_scope():
                examples = [_example(spec) for spec in self._specs]
                self._compiled.experimental_get_compiler_ir(*examples)(stage="hlo_serialized")
        except Exception as error:
            obstacle = f"has an operation that XLA cannot compile ({_culprit_in(str(error))})"
            if all(spec.shape.is_fully_defined() for spec in self._specs):
                return obstacle
            return f"{obstacle}, tried with {GUESSED_SIZE} for each unknown dimension of its data"
        return ""


def _example(spec: Any) -> Any:
    sizes = spec.shape.as_list() if spec.shape.rank is not None else []
    return tf.zeros([GUESSED_SIZE if size is None else size for size in sizes], spec.dtype)


def _why_it_leaves(graph: Any) -> str:
    """Return an obstacle if the graph, or a function at any depth in it, calls Python or ranks."""
    definition = graph.as_graph_def()
    nested = (node for function in definition.library.function for node in function.node_def)
    kinds = {node.op for node in (*definition.node, *nested)}
    if not any("PyFunc" in kind or kind.startswith("Horovod") for kind in kinds):
        return ""
    return (
        "calls Python or other ranks, or applies gradients inside a condition, a loop or another "
        "tf.function"
    )


def _culprit_in(message: str) -> str:
    """Return the operation that an error of XLA names, or else its first line."""
    found = re.search(r"(?:No registered '|with op )(\w+)", message)
    return found[1] if found else message.partition("\n")[0]
