"""What the adapter needs of TensorFlow."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf
from tensorflow.python.framework.config import is_op_determinism_enabled

from gossip_hvd.adapter.host_reduction import Devices, probe_sizes
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.framework import (
    ABSENT,
    DENSE,
    SPARSE,
    Action,
    NodeAverage,
    Shortcut,
    TimedAverage,
)
from gossip_hvd.adapter.variables.overlap import BucketSource
from gossip_hvd.adapter.variables.packing import Pack
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.failures.waits import Facts, waiting
from gossip_hvd.tensorflow.averaging import average_gradients, average_number
from gossip_hvd.tensorflow.host_calls import (
    branch_on_host,
    branch_on_start,
    call_with_variables_if,
    refuse_strategy_and_xla,
    run_on_host,
    shortcut_in_graph,
)
from gossip_hvd.tensorflow.host_library import devices_of, timed_average
from gossip_hvd.tensorflow.overlap import GraphOverlap
from gossip_hvd.tensorflow.variable_memory import TensorFlowMemory, field_of, native


class TensorFlow:
    """The ``Framework`` for TensorFlow; that protocol describes the methods."""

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

    def memory(
        self, model: Model, layout: Layout, variables: Mapping[str, Sequence[Any]]
    ) -> TensorFlowMemory:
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

    def is_deterministic(self) -> bool:
        """Whether the script has called ``enable_op_determinism``."""
        return bool(is_op_determinism_enabled())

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

    def packs(self, memory: Memory, gradients: Mapping[int, Any], how: NodeAverage) -> list[Pack]:
        """Return those of small dense gradients, unless the script treats each by itself."""
        assert isinstance(memory, TensorFlowMemory)
        is_elementwise = how.compression in (horovod.Compression.none, horovod.Compression.fp16)
        if tf.executing_eagerly() or how.groups or not is_elementwise or how.op == horovod.Adasum:
            return []
        dense = [i for i, one in gradients.items() if not isinstance(one, tf.IndexedSlices)]
        return [pack for pack in memory.small_packs(dense) if len(pack.fields) > 1]

    def timed_average(self) -> TimedAverage:
        """The function that times averages, in a graph by its own timestamps."""
        return timed_average

    def devices(self, variables: Sequence[Any]) -> Devices:
        """Where these variables are."""
        return devices_of(variables)

    def start_nccl(self, variables: Sequence[Any], ranks: Any, name: str, facts: Facts) -> None:
        """Let NCCL connect these ranks on a GPU, now."""
        nbytes = sum(
            (one.shape.num_elements() or 0) * one.dtype.size for one in map(native, variables)
        )
        how = {"op": horovod.Sum, "process_set": ranks, "ignore_name_scope": True}
        with tf.init_scope(), tf.device("/gpu:0"), waiting(facts):
            for size in probe_sizes(nbytes):
                horovod.allreduce(tf.zeros(size), name=f"{name}_{size}", **how).numpy()

    def average_number(self, number: Any, how: NodeAverage) -> Any:
        """One number averaged over the node."""
        return average_number(number, how)

    def overlap(
        self,
        model: Model,
        memory: Memory,
        variables: Sequence[Any],
        how: NodeAverage,
    ) -> GraphOverlap:
        """What sends these variables during backward; they are in the layout's order."""
        assert isinstance(memory, TensorFlowMemory)
        return GraphOverlap(BucketSource(model, memory), memory)

    def read_again(self, memory: Memory) -> None:
        """Read the variables again; for an action of ``run`` that has changed them."""
        assert isinstance(memory, TensorFlowMemory)
        memory.read_again()

    def run_if(
        self,
        is_due: Callable[..., bool],
        trace: Callable[[], dict[int, Any]],
        otherwise: Mapping[int, Any],
        numbers: Sequence[Any] = (),
    ) -> dict[int, Any]:
        """Return the tensors of ``trace``, or others; ``is_due`` decides anew in every step."""
        return branch_on_host(is_due, trace, otherwise, numbers)

    def run_if_foreseen(
        self, key: str, may_be_due: Callable[[], bool], trace: Callable[[], dict[int, Any]]
    ) -> None:
        """Run ``trace`` if it may be due; a graph asks at the start of this model's step."""
        branch_on_start(key, may_be_due, trace)

    def shortcut_if(self, key: str, are_equal: Callable[[], bool]) -> Shortcut:
        """Make a shortcut; each step asks ``are_equal`` at its start."""
        return shortcut_in_graph(key, are_equal)

    def call_if(self, is_due: Callable[[], bool], action: Action, variables: Sequence[Any]) -> None:
        """Call a function that reads and assigns these variables, in the steps when it is due."""
        call_with_variables_if(is_due, action, variables)

    def run(
        self,
        memory: Memory,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any] = (),
        gradients: Mapping[int, Any] | None = None,
    ) -> dict[int, Any]:
        """Call ``action``, now or when the graph comes to this point."""
        assert isinstance(memory, TensorFlowMemory)
        return run_on_host(memory, slots, action, numbers, gradients or {})
