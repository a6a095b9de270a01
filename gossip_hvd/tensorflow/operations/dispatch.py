"""What all operations share: who takes part, who does the work, names, limits and gradients.

Horovod or this library carries an operation out; see ``horovod_answers``. In a graph this library's
is one ``numpy_function``, which gets its name while the graph is traced, because several may run at
once.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from contextvars import ContextVar
from functools import lru_cache, partial
from math import prod
from typing import Any
from weakref import WeakKeyDictionary

import horovod.tensorflow as horovod
import numpy as np
import tensorflow as tf
from horovod.common.exceptions import HorovodInternalError
from tensorflow.python.eager import record

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.collectives import counting
from gossip_hvd.collectives.named import Handle
from gossip_hvd.collectives.reductions import OVER_THE_WORLD, reduction
from gossip_hvd.collectives.request import HOROVOD_REFUSAL
from gossip_hvd.errors import ConfigError, failing_as
from gossip_hvd.job import ranks, session
from gossip_hvd.tensorflow.operations.folding import not_constant
from gossip_hvd.tensorflow.operations.watching import watched
from gossip_hvd.tensorflow.traced_lines import count_script_call
from gossip_hvd.tensorflow.variable_memory import native, tensor_sharing

HOROVODS_DTYPES = (tf.int32, tf.int64, tf.float16, tf.float32, tf.float64)
"""The dtypes that Horovod takes in all its operations."""

NOT_SUMS = (horovod.Min, horovod.Max, horovod.Product)
"""The reductions over all ranks that this library always carries out itself."""

BlockingCall = Callable[[str, Sequence[Array], str | None, dict[str, Any]], list[Array]]
"""Takes an operation's kind, its arrays, its name and the further fields of its request."""

TENSORS = tf.Tensor | tf.IndexedSlices

FEW = 1 << 12
"""Elements up to which this library reduces a tensor in less time than one of Horovod's cycles."""

checks_sizes: ContextVar[bool] = ContextVar("checks_sizes", default=True)
"""False during an operation whose sizes ``horovod_first`` checks."""

_traced: WeakKeyDictionary[Any, Counter[Hashable]] = WeakKeyDictionary()


def reduction_name(op: Any) -> str:
    """Our name for one of Horovod's reductions, such as ``"sum"`` for ``horovod.Sum``.

    Raises:
        ConfigError: for a reduction that only Horovod can do.
    """
    return reduction(horovod, op, OVER_THE_WORLD, "tensors over the world in scope 'node'")


def world_operation(
    kind: str,
    tensors: Sequence[Any],
    name: str | None,
    dtypes: Sequence[Any],
    after: Sequence[Any] | None = None,
    **details: Any,
) -> list[Any]:
    """Carry out an operation over all ranks.

    Args:
        kind: a kind of ``collectives.request``, such as ``"allreduce"``.
        tensors: the inputs; for ``alltoall`` also the numbers of rows, if they are given.
        name: matches the operation between ranks; None for the next number.
        dtypes: of the results.
        after: in a graph, the tensors for which it waits. By default it has state, and so waits
            for all such operations that were traced before it.
        details: further fields of the request.

    Raises:
        HorovodInternalError: on every rank, if the ranks' calls do not match. From within a graph
            TensorFlow raises an error of its own in its place.
    """
    if not tf.executing_eagerly() and name is None:
        name = traced_name(kind)
    if tf.executing_eagerly():
        session.current().collectives.warn_if_local(kind)
    call, count = blocking_call(), len(tensors)

    def body(*arrays: Array) -> list[Array]:
        return call(kind, arrays[:count], name, details)

    if tf.executing_eagerly():
        return [tensor_sharing(r) for r in body(*(np.asarray(t) for t in tensors))]
    with tf.device("/cpu:0"):
        inputs = [*tensors, *(after or ())]
        results = tf.numpy_function(body, inputs, list(dtypes), stateful=after is None)
    return list(results) if isinstance(results, list | tuple) else [results]


def blocking_call() -> BlockingCall:
    """Return what runs an operation on arrays, and count it if it is the script's own."""
    count_script_call()
    return _call


def _call(
    kind: str, arrays: Sequence[Array], name: str | None, details: dict[str, Any]
) -> list[Array]:
    return _submit(kind, [np.require(a, requirements="C") for a in arrays], name, details)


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


def is_subset(process_set: Any) -> bool:
    """Return whether a process set is one of Horovod's, and not that of all ranks.

    Raises:
        ConfigError: in scope ``"node"``, for a process set other than the node's.
    """
    current = session.current()
    if process_set is None or process_set is horovod.global_process_set:
        return False
    if current.scope == "world" or process_set is current.process_sets.get("tensorflow"):
        return True
    raise ConfigError(
        "process_set: in scope 'node' Horovod knows the ranks of one node only. Use "
        "init(horovod_scope='world') for process sets other than hvd.node_process_set()."
    )


def horovod_answers(process_set: Any, tensors: Sequence[Any], op: Any = None) -> bool:
    """Return whether Horovod carries out an operation; equal on ranks whose calls match.

    Over all ranks that is a sum or a mean, or any operation on a GPU; this library is faster for a
    single small tensor. A rank in Horovod's ``join`` takes part in no other; see ``horovod_first``.

    Args:
        process_set: the ranks that take part.
        tensors: the inputs.
        op: the reduction, if this is an all-reduce.
    """
    if is_subset(process_set):
        return True
    if session.current().scope == "node" or op in NOT_SUMS:
        return False
    if op == horovod.Adasum:
        return True
    on_gpus = has_gpu_operations()
    if op is None and not on_gpus:
        return False
    if tensors[0].dtype not in HOROVODS_DTYPES or len({*dtypes_of(tensors)}) > 1:
        return False
    if tf.executing_eagerly():  # ``num_elements`` takes several times as long.
        sizes = [prod(tensor.shape.as_list()) for tensor in tensors]
    else:
        sizes = [tensor.shape.num_elements() or 0 for tensor in tensors]
    if op is not None and max(sizes) > counting.MOST:
        return False
    if on_gpus:  # Horovod's ``join`` makes its zeros on one kind of device.
        return all("CPU" not in tensor.device for tensor in tensors)
    return not (tf.executing_eagerly() and len(sizes) == 1 and sizes[0] <= FEW)


def has_gpu_operations() -> bool:
    """Return whether Horovod was built with NCCL, and TensorFlow sees a GPU."""
    return bool(horovod.nccl_built() and tf.config.get_visible_devices("GPU"))


def rank_in(process_set: Any) -> Any:
    """This rank's position among the ranks that take part, as an int32 tensor."""
    return as_tensor(process_set.rank if is_subset(process_set) else ranks.collective_rank)


def size_of(process_set: Any) -> Any:
    """The number of ranks that take part, as an int32 tensor."""
    return as_tensor(process_set.size if is_subset(process_set) else ranks.collective_size)


def as_tensor(count: Callable[[], int], name: str | None = None) -> Any:
    """A number that depends on the ranks, such as their number, as an int32 tensor."""

    def once() -> Any:
        return tf.constant(count(), tf.int32, name=name)

    def in_every_run() -> Any:
        with tf.device("/cpu:0"):
            number = tf.numpy_function(lambda: np.int32(count()), [], tf.int32, name=name)
        return tf.ensure_shape(number, [])

    if tf.executing_eagerly():
        return once()
    return session.current().collectives.count_in_graph(once, in_every_run)


def horovod_arguments(
    kind: str, name: str | None, ignore_name_scope: bool, process_set: Any
) -> dict[str, Any]:
    """The arguments that tell Horovod which operation is meant, and for which ranks."""
    members = _given(process_set)
    if name is None and not tf.executing_eagerly():
        name, ignore_name_scope = traced_name(kind, members.process_set_id), True
    elif name and kind != "allreduce" and not (members.process_set_id or tf.executing_eagerly()):
        # It stands in a condition, whose scope may differ between ranks; see ``horovod_first``.
        word = re.sub(r"\W", "_", name, flags=re.ASCII)
        name, ignore_name_scope = f"{kind}.{word}.{count_in(_outermost_graph(), word)}", True
    return {"name": name, "ignore_name_scope": ignore_name_scope, "process_set": members}


def _given(process_set: Any) -> Any:
    return horovod.global_process_set if process_set is None else process_set


def count_in(graph: Any, key: Hashable) -> int:
    """Count an operation that is being traced; returns how many of its key the graph has now."""
    counts = _traced.setdefault(graph, Counter())
    counts[key] += 1
    return counts[key]


def traced_name(kind: str, process_set_id: int = 0) -> str:
    """A name for an operation in a graph: the name of the ``tf.function``, and a number in it.

    It does not depend on what else a rank has traced, or how often: a rank whose last batch has
    another shape traces once more than the others. The names of tensors would depend on it.

    Args:
        kind: of the operation, such as ``"allreduce"``.
        process_set_id: of the ranks that take part; each set has its own numbers, because other
            ranks do not trace its operations.
    """
    graph = _outermost_graph()
    number = count_in(graph, (kind, process_set_id))
    # TensorFlow may append a number of its own to a function's name, and allows only word signs.
    function = re.sub(r"\W", "_", re.sub(r"_\d+$", "", getattr(graph, "name", "")))
    return f"{kind}.traced.{process_set_id}.{function}.{number}"


def _outermost_graph() -> Any:
    graph = tf.compat.v1.get_default_graph()
    while (outer := getattr(graph, "outer_graph", None)) is not None and outer.building_function:
        graph = outer
    return graph


def tensor_of(value: Any) -> Any:
    """The value as a tensor; Keras's variables are accepted, and ``IndexedSlices`` stay."""
    if isinstance(value, TENSORS):
        return value
    if hasattr(value, "path") and hasattr(value, "value"):
        value = native(value)
    return tf.convert_to_tensor(value)


def integers(values: tuple[int, ...], dtype: Any) -> Any:
    """Return a constant vector; outside a graph it is kept, since making it takes 0.1 ms."""
    return _kept(values, dtype) if tf.executing_eagerly() else tf.constant(values, dtype)


_kept = lru_cache(maxsize=256)(tf.constant)


def dtypes_of(tensors: Sequence[Any]) -> list[Any]:
    """The dtypes of tensors."""
    return [tensor.dtype for tensor in tensors]


def with_shapes(outputs: Sequence[Any], inputs: Sequence[Any]) -> list[Any]:
    """The outputs, which a graph then knows to have the shapes of the inputs."""
    return [tf.ensure_shape(out, x.shape) for out, x in zip(outputs, inputs, strict=True)]


def with_rows(output: Any, like: Any) -> Any:
    """The output, which a graph then knows to have rows like those of another tensor."""
    return tf.ensure_shape(output, [None, *like.shape[1:]])


def differentiable(
    forward: Callable[..., list[Any]], backward: Callable[[Sequence[Any], Sequence[Any]], list[Any]]
) -> Callable[..., list[Any]]:
    """``forward`` with a gradient of its own.

    Args:
        forward: the operation, from tensors to tensors.
        backward: computes the gradients of the inputs from those of the outputs, as dense tensors,
            and the outputs.
    """
    if tf.executing_eagerly() and not record.could_possibly_record():  # No tape is open.
        return forward

    @tf.custom_gradient  # type: ignore[untyped-decorator]
    def both(*inputs: Any) -> Any:
        outputs = forward(*inputs)

        def gradient(*upstream: Any) -> Any:
            # A lookup in an output, by tf.gather say, has a sparse gradient.
            return backward([tf.convert_to_tensor(g) for g in upstream], outputs)

        return outputs, gradient

    return lambda *inputs: list(both(*inputs))


def countable(tensor: Any, what: str) -> Any:
    """The tensor as Horovod's input, unless it is too large; a graph may look as it runs."""
    tensor = not_constant(tensor)
    if not checks_sizes.get():
        return tensor
    if (elements := tensor.shape.num_elements()) is None:
        fits = tf.size(tensor, tf.int64) <= counting.MOST
        check = tf.raw_ops.Assert(condition=fits, data=[counting.too_many(what, "too many")])
        with tf.control_dependencies([check]):
            return tf.identity(tensor)
    if elements > counting.MOST:
        raise ValueError(counting.too_many(what, elements))
    return tensor


def reducible(tensor: Any, what: str) -> Any:
    """The same for an all-reduce or a broadcast, which NCCL counts in 64 bits."""
    if has_gpu_operations() and "CPU" not in tensor.device:
        return not_constant(tensor)
    return countable(tensor, what)


def gathered(tensor: Any, what: str, **arguments: Any) -> Any:
    """Horovod's ``allgather``, with input and result checked."""
    return gathered_together([tensor], what, **arguments)[0]


def gathered_together(tensors: Sequence[Any], what: str, **arguments: Any) -> list[Any]:
    """The same for tensors of one dtype, as one operation."""
    is_checked = checks_sizes.get()
    if is_checked or not tf.executing_eagerly():
        tensors = [countable(tensor, what) for tensor in tensors]
    if is_checked:
        largest = max(tensor.shape.num_elements() or 0 for tensor in tensors)
        counting.warn_before_gathering(what, largest, len(arguments["process_set"].ranks or ()))
    if len(tensors) == 1:
        results = [horovod.allgather(tensors[0], **arguments)]
    else:
        results = horovod.grouped_allgather([*tensors], **arguments)
    if is_checked or not tf.executing_eagerly():
        return [countable(one, f"the result of {what}") for one in results]
    return [*results]


def unless_refused(
    what: str,
    inputs: Sequence[Any],
    by_horovod: Callable[[], list[Any]],
    by_library: Callable[[], list[Any]],
) -> list[Any]:
    """Let Horovod carry out an operation over all ranks; outside a graph, repeat a refused one.

    All ranks get the refusal. This library then has a result, or an error that names the ranks.
    """
    try:
        return watched(what, inputs, by_horovod)
    except tf.errors.OpError as error:
        if not HOROVOD_REFUSAL.search(error.message):
            raise
    return by_library()


def reduce_dense(
    tensors: Sequence[Any],
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: Any = None,
    **how: Any,
) -> list[Any]:
    """Reduce tensors as one operation.

    Args:
        tensors: dense ones.
        name: matches the operation between ranks.
        ignore_name_scope: as Horovod's.
        process_set: the ranks that take part.
        how: the other arguments of Horovod's ``allreduce``; by default it averages.
    """
    if not tensors:
        return []
    if not horovod_answers(process_set, tensors, how.get("op", horovod.Average)):
        return _reduce_over_world(tensors, name, **how)

    def reduce(name: str | None, inputs: Sequence[Any]) -> list[Any]:
        which = horovod_arguments("allreduce", name, ignore_name_scope, process_set)
        if is_subset(process_set) or not tf.executing_eagerly():  # Else their sizes are known.
            inputs = [reducible(x, "allreduce") for x in inputs]

        def compute() -> list[Any]:
            if len(inputs) == 1:
                return [horovod.allreduce(inputs[0], **how, **which)]
            return list(horovod.grouped_allreduce(list(inputs), **how, **which))

        if is_subset(process_set):
            return compute()
        by_library = partial(_reduce_over_world, inputs, name, **how)
        what = f"allreduce {name!r}" if name else "allreduce"
        return unless_refused(what, inputs, compute, by_library)

    if tf.executing_eagerly():  # Horovod's own gradient serves; only graphs need our names.
        return reduce(name, tensors)
    return differentiable(
        lambda *inputs: reduce(name, inputs),
        lambda gradients, _: reduce(name and f"{name}.gradient", gradients),
    )(*tensors)


def _reduce_over_world(
    tensors: Sequence[Any],
    name: str | None,
    op: Any = horovod.Average,
    compression: Any = horovod.Compression.none,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    **devices: str,
) -> list[Any]:
    """``reduce_dense`` by this library."""
    packed, contexts = zip(*(compression.compress(tensor) for tensor in tensors), strict=True)

    def reduce(*inputs: Any) -> list[Any]:
        factors = {"prescale": prescale_factor, "postscale": postscale_factor}
        details: dict[str, Any] = {"op": reduction_name(op), **factors}
        outputs = world_operation("allreduce", inputs, name, dtypes_of(inputs), **details)
        return with_shapes(outputs, inputs)

    reduced = differentiable(reduce, lambda gradients, _: reduce(*gradients))(*packed)
    return [compression.decompress(r, c) for r, c in zip(reduced, contexts, strict=True)]
