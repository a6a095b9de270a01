"""``reducescatter``: a reduction over all ranks, of which each rank gets some rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.tensorflow.operations.allgather import allgather
from gossip_hvd.tensorflow.operations.dispatch import (
    NOT_SUMS,
    countable,
    differentiable,
    dtypes_of,
    horovod_arguments,
    is_subset,
    reduction_name,
    size_of,
    tensor_of,
    with_rows,
    world_operation,
)
from gossip_hvd.tensorflow.operations.horovod_first import horovod_first


def reducescatter(
    tensor: Any,
    device_dense: str = "",
    compression: Any = horovod.Compression.none,
    op: Any = horovod.Average,
    name: str | None = None,
    process_set: Any = None,
    ignore_name_scope: bool = False,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Any:
    """Reduce a tensor over all ranks, and give each rank an equal part of the rows.

    Args:
        tensor: of the same shape and dtype on all ranks, with at least one dimension.
        device_dense: the device on which Horovod reduces, in scope ``"world"`` only.
        compression: of the values on the way: ``hvd.Compression.none`` or ``hvd.Compression.fp16``.
        op: ``hvd.Average`` or ``hvd.Sum``.
        name: matches the operation between ranks; by default its number in the order of calls.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        prescale_factor: what each rank's values are multiplied by before the reduction.
        postscale_factor: what the result is multiplied by.

    Returns:
        A tensor of the same dtype with this rank's rows of the result: rank 0 has the first ones.
        If the rows cannot be divided equally, the first ranks have one more.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> mine = hvd.reducescatter(tf.ones([2 * hvd.size(), 3]), op=hvd.Average)
        >>> mine.shape
        TensorShape([2, 3])
    """
    return grouped_reducescatter(
        [tensor],
        device_dense,
        compression,
        op,
        process_set,
        prescale_factor,
        postscale_factor,
        name,
        ignore_name_scope,
    )[0]


def grouped_reducescatter(
    tensors: Sequence[Any],
    device_dense: str = "",
    compression: Any = horovod.Compression.none,
    op: Any = horovod.Average,
    process_set: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    ignore_name_scope: bool = False,
) -> list[Any]:
    """``reducescatter`` of several tensors as one operation.

    Args:
        tensors: as for ``reducescatter``; equally many on all ranks.
        device_dense: the device on which Horovod reduces, in scope ``"world"`` only.
        compression: of the values on the way: ``hvd.Compression.none`` or ``hvd.Compression.fp16``.
        op: ``hvd.Average`` or ``hvd.Sum``.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.
        prescale_factor: what each rank's values are multiplied by before the reduction.
        postscale_factor: what the results are multiplied by.
        name: matches the operation between ranks; by default its number in the order of calls.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.

    Returns:
        A list with this rank's rows for each tensor.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> rows = tf.ones([hvd.size(), 3])
        >>> [part.shape[0] for part in hvd.grouped_reducescatter([rows, rows], op=hvd.Sum)]
        [1, 1]
    """
    tensors = [tensor_of(tensor) for tensor in tensors]
    if not tensors:
        return []
    packed, contexts = zip(*(compression.compress(tensor) for tensor in tensors), strict=True)
    factors = {"prescale_factor": prescale_factor, "postscale_factor": postscale_factor}

    def by_horovod(inputs: Sequence[Any]) -> list[Any]:
        which = horovod_arguments("reducescatter", name, ignore_name_scope, process_set)
        inputs = [countable(x, "reducescatter") for x in inputs]
        if len(inputs) == 1:
            return [horovod.reducescatter(inputs[0], device_dense, op=op, **factors, **which)]
        members = which["process_set"]  # Horovod names groups itself
        return list(
            horovod.grouped_reducescatter(
                list(inputs), device_dense, op=op, process_set=members, **factors
            )
        )

    def by_library(inputs: Sequence[Any], **how: Any) -> list[Any]:
        details = {
            **how,
            "op": reduction_name(op),
            "prescale": prescale_factor,
            "postscale": postscale_factor,
        }
        outputs = world_operation("reducescatter", inputs, name, dtypes_of(inputs), **details)
        return [with_rows(out, x) for out, x in zip(outputs, inputs, strict=True)]

    def reduce(*inputs: Any) -> list[Any]:
        if op in NOT_SUMS and not is_subset(process_set):
            return by_library(inputs)  # Horovod only adds.
        return horovod_first("reducescatter", name, process_set, inputs, by_horovod, by_library)

    def backward(gradients: Sequence[Any], outputs: Sequence[Any]) -> list[Any]:
        summed = size_of(process_set) if op == horovod.Sum else 1
        factor = prescale_factor * postscale_factor
        scaled = [g * tf.cast(summed, g.dtype) * tf.cast(factor, g.dtype) for g in gradients]
        return [allgather(g, process_set=process_set) for g in scaled]

    rows = differentiable(reduce, backward)(*packed)
    return [compression.decompress(r, c) for r, c in zip(rows, contexts, strict=True)]
