"""``allreduce``: one value from those of all ranks, for dense and for sparse tensors."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.tensorflow as horovod
import tensorflow as tf

from gossip_hvd.job import ranks
from gossip_hvd.tensorflow.operations.allgather import grouped_allgather
from gossip_hvd.tensorflow.operations.dispatch import (
    as_tensor,
    countable,
    horovod_answers,
    horovod_arguments,
    reduce_dense,
    tensor_of,
)


def allreduce(
    tensor: Any,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = horovod.Compression.none,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: Any = None,
    ignore_name_scope: bool = False,
) -> Any:
    """Average, add or otherwise reduce a tensor over all ranks; every rank gets the result.

    Args:
        tensor: a tensor or variable, of the same shape and dtype on all ranks, or
            ``tf.IndexedSlices``, whose number of rows may differ between ranks.
        average: Horovod's old argument: True means ``op=hvd.Average``, False ``op=hvd.Sum``.
        device_dense: the device on which Horovod reduces, in scope ``"world"`` only.
        device_sparse: the same for ``tf.IndexedSlices``.
        compression: of the values on the way: ``hvd.Compression.none`` or ``hvd.Compression.fp16``.
        op: ``hvd.Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``; also
            ``Adasum`` in scope ``"world"``.
        prescale_factor: what each rank's values are multiplied by before the reduction.
        postscale_factor: what the result is multiplied by.
        name: matches the operation between ranks; by default its number in the order of calls.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.

    Returns:
        A tensor of the same shape and dtype. For ``tf.IndexedSlices``: ``tf.IndexedSlices`` with
        the rows of all ranks.

    Raises:
        ValueError: if both ``average`` and ``op`` are given.
        NotImplementedError: for ``tf.IndexedSlices`` with a factor, or with another ``op`` than
            ``Average`` and ``Sum``.
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> total = hvd.allreduce(tf.constant([32.0, 1.0]), op=hvd.Sum)
        >>> total.numpy() / hvd.size()
        array([32.,  1.], dtype=float32)
    """
    return grouped_allreduce(
        [tensor],
        average,
        device_dense,
        device_sparse,
        compression,
        op,
        prescale_factor,
        postscale_factor,
        process_set,
        ignore_name_scope,
        name,
    )[0]


def grouped_allreduce(
    tensors: Sequence[Any],
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = horovod.Compression.none,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: Any = None,
    ignore_name_scope: bool = False,
    name: str | None = None,
) -> list[Any]:
    """``allreduce`` of several tensors; all dense ones are reduced as one operation.

    Args:
        tensors: as for ``allreduce``; equally many on all ranks.
        average: Horovod's old argument: True means ``op=hvd.Average``, False ``op=hvd.Sum``.
        device_dense: the device on which Horovod reduces, in scope ``"world"`` only.
        device_sparse: the same for ``tf.IndexedSlices``.
        compression: of the values on the way: ``hvd.Compression.none`` or ``hvd.Compression.fp16``.
        op: as for ``allreduce``; by default ``hvd.Average``.
        prescale_factor: what each rank's values are multiplied by before the reduction.
        postscale_factor: what the results are multiplied by.
        process_set: the ranks that take part, in scope ``"world"`` only; by default all.
        ignore_name_scope: whether Horovod leaves the graph's name scope out of the name.
        name: matches the operation between ranks; by default its number in the order of calls.

    Returns:
        A list with the result for each tensor.

    Raises:
        ValueError: if both ``average`` and ``op`` are given.
        NotImplementedError: for ``tf.IndexedSlices``, as ``allreduce``.
        HorovodInternalError: on every rank, if the ranks' calls do not match.

    Example:
        >>> loss, accuracy = hvd.grouped_allreduce([tf.constant(0.25), tf.constant(0.5)])
        >>> float(loss), float(accuracy)
        (0.25, 0.5)
    """
    how = {
        "device_dense": device_dense,
        "device_sparse": device_sparse,
        "compression": compression,
        "op": _op(op, average),
        "prescale_factor": prescale_factor,
        "postscale_factor": postscale_factor,
    }
    tensors = [tensor_of(tensor) for tensor in tensors]
    dense = [t for t in tensors if isinstance(t, tf.Tensor)]
    results = reduce_dense(dense, name, ignore_name_scope, process_set, **how)
    if len(dense) == len(tensors):
        return results
    reduced = iter(results)
    names = [name] if len(tensors) == 1 else [name and f"{name}_{i}" for i in range(len(tensors))]
    return [
        _reduce_sparse(tensor, each, ignore_name_scope, process_set, how)
        if isinstance(tensor, tf.IndexedSlices)
        else next(reduced)
        for tensor, each in zip(tensors, names, strict=True)
    ]


def _reduce_sparse(
    slices: Any, name: str | None, ignore_name_scope: bool, process_set: Any, how: dict[str, Any]
) -> Any:
    """The slices of all ranks, one behind the other."""
    if horovod_answers(process_set, [slices.values]):
        which = horovod_arguments("allreduce", name, ignore_name_scope, process_set)
        sent = tf.IndexedSlices(
            countable(slices.values, "allreduce"), slices.indices, slices.dense_shape
        )
        every = horovod.allreduce(sent, **how, **which)
        values = countable(every.values, "the result of allreduce")
        return tf.IndexedSlices(values, every.indices, every.dense_shape)
    if how["op"] not in (horovod.Sum, horovod.Average):
        raise NotImplementedError("Only Sum and Average ops are supported with tf.IndexedSlices")
    if how["prescale_factor"] != 1.0 or how["postscale_factor"] != 1.0:
        raise NotImplementedError("Pre/postscale_factor are not supported with tf.IndexedSlices")
    values, indices = grouped_allgather([slices.values, slices.indices], name=name)
    if how["op"] == horovod.Average:
        with tf.control_dependencies([values]):  # A rank may be lost until then.
            values /= tf.cast(as_tensor(ranks.collective_size), values.dtype)
    return tf.IndexedSlices(values, indices, slices.dense_shape)


def _op(op: Any, average: bool | None) -> Any:
    """The reduction that is meant; ``average`` is Horovod's old argument."""
    if average is not None and op is not None:
        raise ValueError("The op parameter supersedes average. Please provide only one of them.")
    if op is not None:
        return op
    return horovod.Sum if average is False else horovod.Average
