"""``allgather``: the rows of all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from gossip_hvd.tensorflow.operations.dispatch import (
    differentiable,
    dtypes_of,
    gathered,
    gathered_together,
    horovod_arguments,
    rank_in,
    reduce_dense,
    tensor_of,
    with_rows,
    world_operation,
)
from gossip_hvd.tensorflow.operations.horovod_first import horovod_first


def allgather(
    tensor: Any,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = None,
) -> Any:
    """Concatenate the tensors of all ranks along the first dimension; every rank gets the result.

    Args:
        tensor: of any dtype, the same on all ranks. The first dimension may differ between ranks,
            the others may not.
        name: matches the operation between ranks; by default its number in the order of calls.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.

    Returns:
        A tensor of the same dtype with the rows of rank 0 first, then those of rank 1, and so on.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> rows = hvd.allgather(tf.ones([3, 2]))  # 3 rows on this rank
        >>> rows.shape == [3 * hvd.size(), 2]
        True
    """
    return grouped_allgather([tensor], name, ignore_name_scope, process_set)[0]


def grouped_allgather(
    tensors: Sequence[Any],
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = None,
) -> list[Any]:
    """``allgather`` of several tensors at once.

    Args:
        tensors: as for ``allgather``; equally many on all ranks.
        name: matches the operation between ranks; by default its number in the order of calls.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.

    Returns:
        A list with the result for each tensor.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> images, labels = hvd.grouped_allgather([tf.ones([2, 8, 8]), tf.constant([3, 5])])
        >>> len(images) == len(labels) == 2 * hvd.size()
        True
    """
    tensors = [tensor_of(tensor) for tensor in tensors]

    def by_library(inputs: Sequence[Any], **how: Any) -> list[Any]:
        outputs = world_operation("allgather", inputs, name, dtypes_of(inputs), **how)
        return [with_rows(out, x) for out, x in zip(outputs, inputs, strict=True)]

    def by_horovod(inputs: Sequence[Any]) -> list[Any]:
        if tf.executing_eagerly() and len({*dtypes_of(inputs)}) == 1:  # Each would take a cycle.
            how = horovod_arguments("allgather", name, ignore_name_scope, process_set)
            return gathered_together(inputs, "allgather", **how)
        names = [name and f"{name}_{i}" for i in range(len(inputs))]
        which = [
            horovod_arguments("allgather", each, ignore_name_scope, process_set) for each in names
        ]
        return [gathered(x, "allgather", **each) for x, each in zip(inputs, which, strict=True)]

    def gather(*inputs: Any) -> list[Any]:
        return horovod_first("allgather", name, process_set, inputs, by_horovod, by_library)

    def backward(gradients: Sequence[Any], outputs: Sequence[Any]) -> list[Any]:
        means = reduce_dense(gradients, process_set=process_set)
        rows = tf.stack([tf.shape(tensor)[0] for tensor in tensors])
        before = allgather(rows[None], process_set=process_set)[: rank_in(process_set)]
        starts = tf.reduce_sum(before, axis=0)
        return [mean[starts[i] : starts[i] + rows[i]] for i, mean in enumerate(means)]

    return differentiable(gather, backward)(*tensors)
