"""Operations over all ranks that Horovod cannot do in scope ``node``, on TensorFlow tensors.

Outside a graph an operation is done at once. In a graph it is one ``numpy_function``, which gets
its name while the graph is traced, because several may run at once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import horovod.tensorflow as horovod
import numpy as np
import tensorflow as tf
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives.handle import Handle
from gossip_hvd.collectives.reductions import OVER_THE_WORLD, reduction
from gossip_hvd.errors import failing_as
from gossip_hvd.job import session
from gossip_hvd.tensorflow.operations.names import traced_name


def reduction_name(op: Any) -> str:
    """Our name for one of Horovod's reductions, such as ``"sum"`` for ``horovod.Sum``.

    Raises:
        ConfigError: for a reduction that only Horovod can do.
    """
    return reduction(horovod, op, OVER_THE_WORLD, "tensors over the world in scope 'node'")


def world_operation(
    kind: str, tensors: Sequence[Any], name: str | None, dtypes: Sequence[Any], **details: Any
) -> list[Any]:
    """Carry out an operation over all ranks.

    Args:
        kind: a kind of ``collectives.request``, such as ``"allreduce"``.
        tensors: the inputs; for ``alltoall`` also the numbers of rows, if they are given.
        name: matches the operation between ranks; None for the next number.
        dtypes: of the results.
        details: further fields of the request.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match. From within a graph
            TensorFlow raises an error of its own in its place.
    """
    if not tf.executing_eagerly() and name is None:
        name = traced_name(kind)

    def body(*arrays: Array) -> list[Array]:
        return _submit(kind, [np.require(a, requirements="C") for a in arrays], name, details)

    if tf.executing_eagerly():
        return [tf.convert_to_tensor(r) for r in body(*(np.asarray(t) for t in tensors))]
    with tf.device("/cpu:0"):
        results = tf.numpy_function(body, tensors, list(dtypes), stateful=True)
    return list(results) if isinstance(results, list | tuple) else [results]


def _submit(
    kind: str, arrays: list[Array], name: str | None, details: dict[str, Any]
) -> list[Array]:
    """Run the operation on arrays, and return its results in their shapes."""
    operations = session.current().operations
    if kind == "alltoall" and len(arrays) == 2:
        details = {**details, "splits": tuple(int(rows) for rows in arrays.pop())}
    label = None if name is None else f"tensorflow.{name}"
    with failing_as(HorovodInternalError):
        results, handle = operations.compute(kind, label, arrays, **details)
    if kind == "alltoall":
        _require_32_bits(handle)
        results.append(handle.wait()[1].astype(np.int32))
    return results


def _require_32_bits(handle: Handle) -> None:
    """Refuse, on every rank, numbers of rows that do not fit TensorFlow's 32 bits."""
    assert handle.response is not None
    most = max(count for row in handle.response.rows for count in row)
    if most >= 1 << 31:
        raise HorovodInternalError(
            f"alltoall {handle.request.name!r}: a rank sends {most} rows to another, and "
            "TensorFlow counts rows of alltoall in 32 bits. Give the tensor fewer and longer rows."
        )
