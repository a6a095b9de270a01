"""What the adapter needs of TensorFlow, above all to run a round in a training step.

In a graph a round is one ``numpy_function``: its inputs are the variables' values after the local
step, its outputs their new values. So the graph runs it between this step and the next, in any loop
or condition, and with ``steps_per_execution``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import horovod.tensorflow as horovod
import numpy as np
import tensorflow as tf
from tensorflow.python.ops import control_flow_util

from gossip_hvd.adapter.framework import ABSENT, DENSE, SPARSE, Action, NodeAverage
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.tensorflow.averaging import average_gradients, average_number
from gossip_hvd.tensorflow.variable_memory import TensorFlowMemory, field_of, native


class TensorFlow:
    """``adapter.framework.Framework`` for TensorFlow; the methods are described there."""

    name = "tensorflow"
    hvd = horovod

    def untraced(self, function: Action) -> Action:
        """The function, whose code AutoGraph then leaves alone; its operations are still traced."""
        untouched: Action = tf.autograph.experimental.do_not_convert(function)
        return untouched

    def key(self, variable: Any) -> object:
        """What identifies a variable."""
        return native(variable)._unique_id

    def field(self, name: str, variable: Any) -> Field:
        """The variable's place in the address space."""
        return field_of(name, variable)

    def memory(self, layout: Layout, variables: Mapping[str, Sequence[Any]]) -> TensorFlowMemory:
        """The flat bytes of each slot."""
        return TensorFlowMemory(layout, variables)

    def kind(self, gradient: Any, how: NodeAverage) -> int:
        """``ABSENT``, ``SPARSE`` or ``DENSE``."""
        if gradient is None:
            return ABSENT
        sparse = isinstance(gradient, tf.IndexedSlices) and not how.sparse_as_dense
        return SPARSE if sparse else DENSE

    def highest(self, kinds: Sequence[int], how: NodeAverage) -> list[int]:
        """The highest kinds of the node's ranks, now."""
        highest = horovod.allreduce(
            tf.constant(kinds, tf.int32),
            op=horovod.Max,
            name=f"{how.prefix}_kinds",
            ignore_name_scope=True,
            process_set=how.process_set,
        )
        return [int(kind) for kind in highest.numpy()]

    def tracing(self) -> bool:
        """Whether what is called now only becomes part of a graph."""
        return not tf.executing_eagerly()

    def of_kind(self, kind: int, gradient: Any, variable: Any) -> Any:
        """The gradient in a form that the node can average; zeros where it is None."""
        tensor = native(variable)
        if kind == DENSE:
            return tf.zeros_like(tensor) if gradient is None else tf.convert_to_tensor(gradient)
        if isinstance(gradient, tf.IndexedSlices):
            return gradient
        rows = tf.zeros([0, *tensor.shape[1:]], tensor.dtype) if gradient is None else gradient
        indices = tf.range(tf.shape(rows, tf.int64)[0], dtype=tf.int64)
        return tf.IndexedSlices(rows, indices, tf.shape(tensor, tf.int64))

    def average(self, gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
        """The gradients averaged over the node."""
        refuse_strategy_and_xla()
        return average_gradients(gradients, how)

    def average_number(self, number: Any, how: NodeAverage) -> Any:
        """One number averaged over the node."""
        return average_number(number, how)

    def read_again(self, memory: Memory) -> None:
        """Read the variables again; for an action of ``run`` that has changed them."""
        assert isinstance(memory, TensorFlowMemory)
        memory.read_again()

    def run(
        self,
        memory: Memory,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any] = (),
        gradients: Mapping[int, Any] | None = None,
    ) -> dict[int, Any]:
        """Call ``action``, now or when the graph comes to this point."""
        refuse_strategy_and_xla()
        assert isinstance(memory, TensorFlowMemory)
        tensors: list[Any] = [tf.convert_to_tensor(number) for number in numbers]
        places: list[tuple[str, int]] = []
        for slot in slots:
            values = {i: v.read_value() for i, v in memory.variables(slot).items()}
            if slot == GRADIENTS:
                values = {i: tf.convert_to_tensor(g) for i, g in (gradients or {}).items()}
            places += [(slot, i) for i in values]
            tensors += values.values()

        def body(*arrays: Any) -> list[Any]:
            values: dict[str, dict[int, Any]] = {slot: {} for slot in slots}
            for (slot, i), array in zip(places, arrays[len(numbers) :], strict=True):
                values[slot][i] = array
            memory.use_values(values)  # type: ignore[arg-type]
            try:
                action(*(float(number) for number in arrays[: len(numbers)]))
                after = {slot: memory.values_of(slot) for slot in slots}
            finally:
                memory.use_variables()
            return [after[slot][i] for slot, i in places]

        results = _call(body, tensors, tensors[len(numbers) :])
        changed: dict[int, Any] = {}
        for (slot, i), value in zip(places, results, strict=True):
            if slot == GRADIENTS:
                changed[i] = value
            else:
                memory.variables(slot)[i].assign(value)
        return changed


def in_xla() -> bool:
    """Whether what is being traced will be compiled by XLA."""
    return not tf.executing_eagerly() and bool(
        control_flow_util.GraphOrParentsInXlaContext(tf.compat.v1.get_default_graph())
    )


def refuse_strategy_and_xla() -> None:
    """Refuse a training step that ``tf.distribute`` distributes too, or that XLA compiles.

    Raises:
        ConfigError: says what to do.
    """
    if tf.distribute.has_strategy():
        raise ConfigError(
            f"tf.distribute: {type(tf.distribute.get_strategy()).__name__} distributes this step, "
            "and so would gossip_hvd. Use one of them: start one rank for each GPU, and build "
            "model and optimizer outside strategy.scope()."
        )
    if in_xla():
        raise ConfigError(
            "XLA cannot compile this training step: gradients and weights leave the graph for "
            "other ranks. Use model.compile(..., jit_compile=False), or tf.function without "
            "jit_compile."
        )


def _call(body: Any, tensors: Sequence[Any], like: Sequence[Any]) -> list[Any]:
    """Run ``body`` on tensors, now or in the graph; its results have the types of ``like``."""
    if tf.executing_eagerly():
        return [tf.convert_to_tensor(a) for a in body(*(np.asarray(t) for t in tensors))]
    with tf.device("/cpu:0"):
        results = tf.numpy_function(body, tensors, [t.dtype for t in like], stateful=True)
    results = list(results) if isinstance(results, list | tuple) else [results] * bool(like)
    return [tf.ensure_shape(r, t.shape) for r, t in zip(results, like, strict=True)]
