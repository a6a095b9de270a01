"""Keeps TensorFlow's constant folding away from Horovod's operations.

When TensorFlow optimizes a graph, it computes operations on constants once and for all, and it does
not know that Horovod's need other ranks. Zeros in place of a missing gradient are constants, and so
is the 1 by which a script counts the ranks that still have data.
"""

from __future__ import annotations

from typing import Any

import tensorflow as tf

READ_ONLY_SHAPES = {"Shape", "ShapeN", "Size", "Rank", "ZerosLike", "OnesLike"}
"""Operations whose result is a constant if the shape of their input is."""


def not_constant(tensor: Any) -> Any:
    """Return the tensor in a form that TensorFlow does not treat as a constant."""
    if tf.executing_eagerly():
        return tensor
    if _may_be_folded(tensor):  # Despite its name, this operation is never optimized away.
        return tf.raw_ops.GuaranteeConst(input=tensor)
    return tf.raw_ops.PlaceholderWithDefault(input=tensor, shape=tensor.shape)


def _may_be_folded(tensor: Any) -> bool:
    """Return whether no argument of the graph and no state enters the tensor's values."""
    if not hasattr(tensor, "op"):  # It was computed outside the graph.
        return True
    waiting, seen = [tensor.op], {tensor.op}
    for operation in waiting:
        if operation.type == "Placeholder" or operation.op_def.is_stateful:
            return False
        if operation.type not in READ_ONLY_SHAPES:
            new = {one.op for one in operation.inputs} - seen
            seen |= new
            waiting += new
    return True
