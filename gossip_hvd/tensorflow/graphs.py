"""Finds out what the operations of a training step wait for, while TensorFlow traces it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

READS = ("ReadVariableOp", "ResourceGather", "ResourceGatherNd", "VariableShape")
CALLS = ("PartitionedCall", "StatefulPartitionedCall")


def inputs_by_operation() -> dict[Any, list[Any]]:
    """Return each operation so far, in order, with the tensors that it waits for.

    An operation on a variable also waits for the inputs of the last one that may have written it.
    """
    found: dict[Any, list[Any]] = {}
    written: dict[str, list[Any]] = {}
    for operation in tf.compat.v1.get_default_graph().get_operations():
        handles = [tensor.name for tensor in operation.inputs if tensor.dtype == tf.resource]
        earlier = (tensor for handle in handles for tensor in written.get(handle, ()))
        inputs = {tensor.name: tensor for tensor in (*operation.inputs, *earlier)}
        found[operation] = list(inputs.values())
        if operation.type not in READS:
            written.update(dict.fromkeys(handles, operation.outputs[:1] or found[operation]))
    return found


def positions_in_backward(groups: Sequence[Sequence[Any]]) -> list[int]:
    """Return for each group of tensors how many results backward has when the group is complete."""
    positions: dict[str, int] = {}
    count = 0
    for operation, inputs in inputs_by_operation().items():
        position = max((positions.get(tensor.name, 0) for tensor in inputs), default=0)
        is_gradient = bool(inputs) and _computes_gradients(operation)
        for tensor in operation.outputs:
            count += is_gradient
            positions[tensor.name] = count if is_gradient else position
    return [max(positions.get(getattr(t, "name", ""), 0) for t in group) for group in groups]


def _computes_gradients(operation: Any) -> bool:
    if operation.type in CALLS:  # TensorFlow inlines a function, unless XLA compiles it.
        attributes = operation.node_def.attr
        return "backward" in attributes["f"].func.name and not attributes["_XlaMustCompile"].b
    return "gradient_tape/" in operation.name or "gradients/" in operation.name


def start_of_backward(gradients: Sequence[Any]) -> list[Any]:
    """Return the first of these gradients to be computed, and all that brings the step's data."""
    graph = tf.compat.v1.get_default_graph()
    positions = positions_in_backward([[gradient] for gradient in gradients])
    computed = sorted((position, i) for i, position in enumerate(positions) if position)
    first = [gradients[computed[0][1]]] if computed else gradients
    batches = [one for one in graph.get_operations() if one.type.startswith("IteratorGetNext")]
    arguments = [tensor for tensor in graph.inputs if tensor.dtype != tf.resource]
    return [*first, *batches, *arguments]
