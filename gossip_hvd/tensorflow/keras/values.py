"""Horovod's operations on numbers, arrays and tensors of Keras, the same on every backend."""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.reductions import OVER_THE_WORLD, reduction
from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.versions import ops


def allreduce(
    value: Any,
    name: str | None = None,
    average: bool | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    op: Any = None,
    compression: Any = None,
) -> Any:
    """Average, add or otherwise reduce a value over all ranks; every rank gets the result.

    Args:
        value: a number, array or tensor, of the same shape and dtype on all ranks.
        name: matches the operation between ranks; by default its number in the order of calls.
        average: Horovod's old argument: True means ``op=hvd.Average``, False ``op=hvd.Sum``.
        prescale_factor: what each rank's value is multiplied by before the reduction.
        postscale_factor: what the result is multiplied by.
        op: ``hvd.Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        compression: Horovod's argument; without effect.

    Returns:
        A tensor of Keras's backend, of the same shape and dtype.

    Raises:
        ValueError: if both ``average`` and ``op`` are given.
        ConfigError: for another ``op``.

    Example:
        >>> samples = hvd.allreduce(np.array([32, 32]), op=hvd.Sum)
        >>> samples.numpy() / hvd.size()
        array([32., 32.])
    """
    if average is not None and op is not None:
        raise ValueError("The op parameter supersedes average. Please provide only one of them.")
    if symbolic := _for_graphs(value):
        scales = {"prescale_factor": prescale_factor, "postscale_factor": postscale_factor}
        return symbolic.allreduce(value, average, op=op, name=name, **scales)
    op = _op("Sum" if average is False else "Average", op)
    factors = {"prescale": prescale_factor, "postscale": postscale_factor}
    return _computed("allreduce", name, value, op=op, **factors)


def allgather(value: Any, name: str | None = None) -> Any:
    """Concatenate the values of all ranks along the first dimension; every rank gets the result.

    Args:
        value: an array or tensor, of the same dtype on all ranks. The first dimension may differ
            between ranks, the others may not.
        name: matches the operation between ranks; by default its number in the order of calls.

    Returns:
        A tensor of Keras's backend with the rows of rank 0 first, then those of rank 1, and so on.

    Example:
        >>> predictions = hvd.allgather(np.zeros((3, 10)))  # 3 rows on this rank
        >>> predictions.shape == (3 * hvd.size(), 10)
        True
    """
    if symbolic := _for_graphs(value):
        return symbolic.allgather(value, name)
    return _computed("allgather", name, value)


def broadcast(value: Any, root_rank: int, name: str | None = None) -> Any:
    """Send one rank's value to all ranks.

    Args:
        value: a number, array or tensor, of the same shape and dtype on all ranks.
        root_rank: the rank, among all ranks, whose value is sent.
        name: matches the operation between ranks; by default its number in the order of calls.

    Returns:
        A tensor of Keras's backend with the value of ``root_rank``.

    Example:
        >>> int(hvd.broadcast(hvd.rank(), root_rank=0))
        0
    """
    if symbolic := _for_graphs(value):
        return symbolic.broadcast(value, root_rank, name)
    return _computed("broadcast", name, value, root=root_rank)


def reducescatter(value: Any, name: str | None = None, op: Any = None) -> Any:
    """Reduce a value over all ranks, and give each rank an equal part of the rows.

    Args:
        value: an array or tensor, of the same shape and dtype on all ranks.
        name: matches the operation between ranks; by default its number in the order of calls.
        op: as for ``allreduce``; by default ``hvd.Average``.

    Returns:
        A tensor of Keras's backend with this rank's rows of the result: rank 0 has the first ones.

    Example:
        >>> mine = hvd.reducescatter(np.ones((2 * hvd.size(), 3)))
        >>> mine.shape == (2, 3)
        True
    """
    if symbolic := _for_graphs(value):
        return symbolic.reducescatter(value, op=symbolic.Average if op is None else op, name=name)
    return _computed("reducescatter", name, value, op=_op("Average", op))


def _for_graphs(value: Any) -> Any:
    """TensorFlow's adapter if a graph or a tape records, or the value is sparse; else None."""
    if framework().name != "tensorflow":
        return None
    taped = import_module("tensorflow.python.eager.record").could_possibly_record()
    needed = taped or framework().tracing() or hasattr(value, "dense_shape")
    return sys.modules["gossip_hvd.tensorflow"] if needed else None


def _array(value: Any) -> Array:
    """The value as an array; a Python number gets the dtype that the backend gives it."""
    if not hasattr(value, "dtype"):
        value = ops.convert_to_tensor(value)
    array: Array = np.require(ops.convert_to_numpy(value), requirements="C")
    return array


def _op(default: str, op: Any) -> str:
    """Our name for one of Horovod's reductions, given its name or its constant."""
    hvd = framework().hvd
    op = getattr(hvd, default) if op is None else op
    return reduction(hvd, op, OVER_THE_WORLD, "values under Keras")


def _computed(kind: str, name: str | None, value: Any, **details: Any) -> Any:
    """The result of an operation of all ranks, as a tensor of the backend."""
    session.current().collectives.warn_if_local(kind)
    label = None if name is None else f"keras.{name}"
    current, array = session.current(), _array(value)
    current.service(ScriptCalls).count()
    (result,), _ = current.operations.compute(kind, label, [array], **details)
    return ops.convert_to_tensor(result, result.dtype.name)  # Keras 3.16 would cast to 32 bits.


for _function in (allreduce, allgather, broadcast, reducescatter):
    vars(_function)["autograph_info__"] = None  # ``do_not_convert``, without importing TensorFlow
