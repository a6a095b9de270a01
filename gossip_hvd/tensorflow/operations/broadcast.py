"""``broadcast``: one rank's values for all, as a tensor or into variables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.job import ranks, session
from gossip_hvd.tensorflow.operations.dispatch import (
    as_tensor,
    differentiable,
    dtypes_of,
    horovod_arguments,
    reduce_dense,
    reducible,
    tensor_of,
    with_shapes,
    world_operation,
)
from gossip_hvd.tensorflow.operations.horovod_first import horovod_first
from gossip_hvd.tensorflow.variable_memory import native


def broadcast(
    tensor: Any,
    root_rank: int,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = None,
) -> Any:
    """Send one rank's tensor to all ranks.

    Args:
        tensor: of any dtype; shape and dtype are the same on all ranks.
        root_rank: the rank, among all ranks, whose values are sent.
        name: matches the operation between ranks; by default its number in the order of calls.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.

    Returns:
        A tensor of the same shape and dtype with the values of ``root_rank``.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> int(hvd.broadcast(tf.constant(hvd.rank()), root_rank=0))
        0
    """
    tensor = tensor_of(tensor)

    def by_horovod(inputs: Sequence[Any]) -> list[Any]:
        which = horovod_arguments("broadcast", name, ignore_name_scope, process_set)
        sent = reducible(inputs[0], "broadcast")
        return [horovod.broadcast(sent, _for_horovod(root_rank), **which)]

    def by_library(inputs: Sequence[Any], **how: Any) -> list[Any]:
        dtypes = dtypes_of(inputs)
        outputs = world_operation("broadcast", inputs, name, dtypes, root=root_rank, **how)
        return with_shapes(outputs, inputs)

    def send(*inputs: Any) -> list[Any]:
        return horovod_first("broadcast", name, process_set, inputs, by_horovod, by_library)

    def backward(gradients: Sequence[Any], outputs: Sequence[Any]) -> list[Any]:
        mean = reduce_dense(gradients, process_set=process_set)[0]
        # Multiplied by 0, not replaced by zeros: a graph would then leave out the reduction on
        # these ranks, and the root would wait for them for ever.
        return [mean * tf.cast(as_tensor(ranks.collective_rank) == root_rank, mean.dtype)]

    return differentiable(send, backward)(tensor)[0]


def _for_horovod(root_rank: int) -> int:
    """Horovod's number of a rank, which in scope ``"node"`` may count within the node."""
    current = session.current()
    if current.scope == "world":
        return root_rank
    if root_rank not in current.node_ranks:
        raise ValueError(f"root_rank {root_rank} is not among this node's {current.node_ranks}.")
    return int(current.process_sets["tensorflow"].ranks[current.node_ranks.index(root_rank)])


def broadcast_(
    variables: Sequence[Any], root_rank: int, name: str | None = None, process_set: Any = None
) -> list[Any]:
    """Overwrite variables with those of one rank.

    Args:
        variables: TensorFlow's or Keras's, with the same shapes and dtypes in the same order on all
            ranks.
        root_rank: the rank, among all ranks, whose values are kept.
        name: matches the operations between ranks; by default their numbers in the order of calls.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.

    Returns:
        A list with the new value of each variable, as a tensor.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> weight = tf.Variable([1.0, 2.0])
        >>> hvd.broadcast_([weight], root_rank=0)[0].numpy()
        array([1., 2.], dtype=float32)
    """
    for i, variable in enumerate(variables):
        value = broadcast(variable, root_rank, name and f"{name}.{i}", process_set=process_set)
        native(variable).assign(value)
    return [native(variable).read_value() for variable in variables]
