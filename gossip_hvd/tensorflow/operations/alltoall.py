"""``alltoall``: every rank sends some of its rows to each other rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.tensorflow.operations.dispatch import (
    countable,
    differentiable,
    horovod_arguments,
    integers,
    tensor_of,
    with_rows,
    world_operation,
)
from gossip_hvd.tensorflow.operations.horovod_first import horovod_first


def alltoall(
    tensor: Any,
    splits: Any = None,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = None,
) -> Any:
    """Send some rows of a tensor to each rank, and receive the rows that they send.

    Args:
        tensor: of any dtype; all dimensions but the first are the same on all ranks. The first rows
            are for rank 0, the next for rank 1, and so on.
        splits: int32 tensor of shape (size,): how many rows go to each rank. By default equally
            many.
        name: matches the operation between ranks; by default its number in the order of calls.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.

    Returns:
        A tensor with the received rows, ordered by sender. With ``splits`` a pair: this tensor, and
        an int32 tensor of shape (size,) with the number of rows from each rank.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> rows = tf.range(hvd.size())  # row i is for rank i
        >>> received, counts = hvd.alltoall(rows, splits=tf.ones([hvd.size()], tf.int32))
        >>> bool(tf.reduce_all(received == hvd.rank())), int(counts[0])
        (True, 1)
    """
    tensor = tensor_of(tensor)
    given = [] if splits is None else [tf.cast(splits, tf.int32)]

    def by_horovod(inputs: Sequence[Any]) -> list[Any]:
        which = horovod_arguments("alltoall", name, ignore_name_scope, process_set)
        sent, equal = countable(inputs[0], "alltoall"), integers((), tf.int32)
        rows, received = horovod.alltoall(sent, *(given or [equal]), **which)
        return [countable(rows, "the result of alltoall"), received]

    def by_library(inputs: Sequence[Any], **how: Any) -> list[Any]:
        dtypes = [tensor.dtype, tf.int32]
        rows, received = world_operation("alltoall", [*inputs, *given], name, dtypes, **how)
        return [with_rows(rows, tensor), tf.ensure_shape(received, [None])]

    def send(*inputs: Any) -> list[Any]:
        return horovod_first("alltoall", name, process_set, inputs, by_horovod, by_library)

    def backward(gradients: Sequence[Any], outputs: Sequence[Any]) -> list[Any]:
        return [alltoall(gradients[0], outputs[1], process_set=process_set)[0]]

    rows, received = differentiable(send, backward)(tensor)
    return rows if splits is None else (rows, received)
