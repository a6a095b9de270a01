"""Gradients averaged over the ranks of a node by Horovod: dense and sparse ones, of any dtype.

While ``method="auto"`` uses Horovod's all-reduce, they are averaged over all ranks instead.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

import horovod.tensorflow as horovod
import numpy as np
import tensorflow as tf

from gossip_hvd.adapter.effects import is_own_compressor
from gossip_hvd.adapter.fp16_range import least_peak, leaves_fp16
from gossip_hvd.adapter.variables.framework import NodeAverage, Routes
from gossip_hvd.adapter.variables.host_routes import EXACT, FP16
from gossip_hvd.adapter.variables.packing import unpacked
from gossip_hvd.buffer.layout import bucket_bytes, bucket_starts
from gossip_hvd.job import session
from gossip_hvd.tensorflow.graphs import not_inlined
from gossip_hvd.tensorflow.operations.dispatch import count_in, gathered, reducible
from gossip_hvd.tensorflow.operations.folding import not_constant
from gossip_hvd.tensorflow.step_start import Question, ask_at_start

REDUCIBLE = (tf.float16, tf.float32, tf.float64)
"""The dtypes of gradients that Horovod can average."""

LOOKED_AT = 1024
"""The values of a mean among which a large one is sought, before all gradients are read."""


def average_gradients(gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
    """Average gradients over the node, under names that are equal on all ranks.

    Args:
        gradients: dense or sparse, of the same kinds on all ranks of the node.
        how: Horovod's arguments, and the names.
    """
    if how.sparse_as_dense:
        gradients = [tf.convert_to_tensor(g) for g in gradients]
    if (routes := how.routes) is None:
        return _average(gradients, how)
    if not tf.executing_eagerly():
        return _average_by_route(gradients, how, routes)
    route = int(_chosen_route(how, routes, lambda question: question()))
    return _average_in_range(gradients, routes.every(how)[route])


def _chosen_route(how: NodeAverage, routes: Routes, ask: Callable[[Question], Any]) -> Any:
    """Return the position of this step's route: not fp16 if the tape of any rank objects to it."""
    route, in_fp16 = ask(routes.choose), routes.over_all_ranks(how)[-1]
    if not (routes.needs_exact and in_fp16.exact and in_fp16.process_set is not None):
        return route
    objects = ask(routes.needs_exact) > 0
    vote = partial(_on_any_rank, objects, in_fp16, _unique(f"{in_fp16.prefix}_objects"))
    is_exact = tf.cond(tf.equal(route, FP16), vote, lambda: tf.constant(False))
    return tf.where(is_exact, EXACT, tf.cast(route, tf.int32))


def _average_in_range(gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
    """Average now; the gradients that leave the range of the job's fp16 keep their dtype."""
    if how.exact is None or how.process_set is None:
        return _average(gradients, how)
    misfits = _outside_fp16(gradients, how, how.prefix).numpy()
    result = list(gradients)
    for route, are_misfits in ((how, False), (how.exact, True)):
        places = [i for i, misfit in enumerate(misfits) if misfit == are_misfits]
        some = replace(route, names=tuple(how.names[i] for i in places), groups=0)
        for i, mean in zip(places, _average([gradients[i] for i in places], some), strict=True):
            result[i] = mean
    return result


def _outside_fp16(gradients: Sequence[Any], how: NodeAverage, name: str) -> Any:
    """Return for each gradient whether it leaves that range on any rank; sparse ones are exact."""
    dense = (tf.zeros([]) if isinstance(g, tf.IndexedSlices) else _wide(g) for g in gradients)
    # ``tf.abs`` would copy each gradient.
    ends = [tf.stack([tf.reduce_max(one), -tf.reduce_min(one)]) for one in dense]
    peaks = tf.reduce_max(tf.stack([tf.cast(one, tf.float64) for one in ends]), axis=1)
    leaves = leaves_fp16(how.weight * peaks, how.process_set.size(), how.predivide)
    return _on_any_rank(leaves, how, f"{name}_range")


def _on_any_rank(flags: Any, how: NodeAverage, name: str) -> Any:
    arguments = {"op": horovod.Sum, "process_set": how.process_set, "ignore_name_scope": True}
    return horovod.allreduce(not_constant(tf.cast(flags, tf.float32)), name=name, **arguments) > 0


def _show_range_of_fp16(means: Sequence[Any], tensors: Sequence[Any], how: NodeAverage) -> Any:
    """Return whether means in fp16 are finite, and each of their tensors has a large enough value.

    That takes one pass and no message. All ranks have the same means, and so the same answer.
    """
    total = tf.add_n([tf.reduce_sum(tf.cast(_wide(one), tf.float32)) for one in means])
    spread = [
        tf.reshape(_wide(one), [-1])[:: (one.shape.num_elements() or 0) // LOOKED_AT | 1]
        for one in tensors
    ]
    peaks = tf.stack([tf.reduce_max(tf.abs(tf.cast(one, tf.float32))) for one in spread])
    least = least_peak(how.process_set.size(), how.predivide) * abs(how.factor)
    return tf.math.is_finite(total) & (tf.reduce_min(peaks) >= least)


def _average_by_route(gradients: Sequence[Any], how: NodeAverage, routes: Routes) -> list[Any]:
    """Trace all routes, of which each run takes one; no bundle waits for another's gradients."""
    route = tf.cast(_chosen_route(how, routes, partial(ask_at_start, routes.key)), tf.int32)
    branches = [(one, None) for one in routes.over_all_ranks(how)]
    if how.changing:
        weight = ask_at_start(routes.key, how.current_weight)
        branches.append((replace(how, routes=None, weight=1.0, changing=None), weight))
    else:
        branches.append((replace(how, routes=None), None))

    def average(bundle: list[int], one: NodeAverage, factor: Any) -> list[Any]:
        some = [gradients[i] if factor is None else scaled(gradients[i], factor) for i in bundle]
        names, groups = tuple(how.names[i] for i in bundle), int(bool(how.groups))
        return _average(some, replace(one, names=names, groups=groups))

    def average_in_fp16(bundle: list[int]) -> list[Any]:
        """Repeat the bundle exactly if a gradient leaves the range; no transfer waits for that."""
        halved, factor = branches[FP16]
        is_dense = not isinstance(gradients[bundle[0]], tf.IndexedSlices)
        if halved.exact is None or halved.process_set is None or not is_dense:
            return average(bundle, halved, factor)
        means = average(bundle, halved, factor)

        def by_tensor(some: Sequence[Any]) -> list[Any]:
            fields = (how.fields[i] for i in bundle)
            return [*unpacked(dict(zip(fields, some, strict=True)), how.packs).values()]

        def checked() -> list[Any]:
            own, name = [gradients[i] for i in bundle], f"{halved.prefix}_{how.names[bundle[0]]}"
            is_outside = tf.reduce_any(_outside_fp16(by_tensor(own), halved, name))
            exactly = partial(average, bundle, *branches[EXACT])
            return [*tf.nest.flatten(tf.cond(is_outside, exactly, lambda: means))]

        fits = _show_range_of_fp16(means, by_tensor(means), halved)
        return [*tf.nest.flatten(tf.cond(fits, lambda: means, lambda: not_inlined(checked)()))]

    result, before = list(gradients), list[Any]()
    for bundle in _bundles(gradients, how):
        cases = [partial(average, bundle, *one) for one in branches]
        cases[FP16] = partial(average_in_fp16, bundle)
        with tf.control_dependencies(before):
            averaged = tf.switch_case(route, cases)
        before = tf.nest.flatten(averaged, expand_composites=True) if how.in_order else []
        for i, gradient in zip(bundle, averaged, strict=True):
            result[i] = gradient
    return result


def _bundles(gradients: Sequence[Any], how: NodeAverage) -> list[list[int]]:
    """The positions that share a condition: the user's groups, or else small neighbours.

    A condition for every gradient would take seconds to trace. Sparse gradients are by themselves.
    """
    dense = [i for i, g in enumerate(gradients) if not isinstance(g, tf.IndexedSlices)]
    sparse = [[i] for i in sorted(set(range(len(gradients))) - set(dense))]
    if how.groups:
        return [*sparse, *_groups(dense, how.groups)]
    sizes = [(gradients[i].shape.num_elements() or 0) * gradients[i].dtype.size for i in dense]
    starts = bucket_starts(((size, None) for size in sizes), bucket_bytes(sum(sizes)))
    return [*sparse, *(dense[a:b] for a, b in pairwise([*starts, len(dense)]))]


def _average(gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
    """Gradients weighed, and averaged over ``how.process_set``."""
    if how.weight != 1.0 or how.changing:
        weight = _weight(how)
        gradients = [scaled(gradient, weight) for gradient in gradients]
    result = list(gradients)
    if how.process_set is not None:
        dense = [i for i, g in enumerate(gradients) if not isinstance(g, tf.IndexedSlices)]
        before: list[Any] = []
        for i in sorted(set(range(len(gradients))) - set(dense)):
            with tf.control_dependencies(before):
                name = _unique(f"{how.prefix}_{how.names[i]}")
                result[i] = _average_sparse(gradients[i], how, name)
            before = [result[i].values, result[i].indices] if how.in_order else []
        for group in _split_by_dtype(_groups(dense, how.groups), gradients):
            name = _unique(f"{how.prefix}_{how.names[group[0]]}")
            with tf.control_dependencies(before):
                averaged = _average_dense([gradients[i] for i in group], how, name)
            before = list(averaged) if how.in_order else []
            for i, gradient in zip(group, averaged, strict=True):
                result[i] = gradient
    elif is_own_compressor(how.compression) and session.current().world.size > 1:
        compress, decompress = how.compression.compress, how.compression.decompress
        for i, gradient in enumerate(gradients):  # The mean of one rank is its own gradient.
            if not isinstance(gradient, tf.IndexedSlices):
                result[i] = _narrow(decompress(*compress(_wide(gradient))), gradient.dtype)
    if how.factor != 1.0:
        result = [scaled(gradient, np.float64(how.factor)) for gradient in result]
    return result


def average_number(number: Any, how: NodeAverage) -> Any:
    """One number, such as a loss, averaged over the node in float32."""
    number = tf.cast(number, tf.float32)
    if how.process_set is None:
        return number
    return horovod.allreduce(
        number,
        op=horovod.Average,
        name=_unique(f"{how.prefix}_number"),
        ignore_name_scope=True,
        process_set=how.process_set,
    )


def _groups(positions: Sequence[int], groups: int | tuple[tuple[Any, ...], ...]) -> list[list[int]]:
    """The positions in groups, each of which Horovod averages as one operation.

    By default each gradient is averaged on its own in a graph, so that early gradients need not
    wait for late ones. Outside a graph each operation waits for the one before, so one group of all
    is faster.
    """
    if not isinstance(groups, int):
        given = [[i for i in group if i in positions] for group in groups]
        rest = [[i] for i in positions if not any(i in group for group in given)]
        return [group for group in [*given, *rest] if group]
    if groups == 0:
        groups = 1 if tf.executing_eagerly() else len(positions)
    cuts = [i * len(positions) // max(groups, 1) for i in range(groups + 1)]
    return [list(positions[a:b]) for a, b in pairwise(cuts) if b > a]


def _split_by_dtype(groups: list[list[int]], gradients: Sequence[Any]) -> list[list[int]]:
    """Return a part of each group for each of its dtypes; an operation of Horovod has only one."""
    parts: dict[tuple[int, Any], list[int]] = {}
    for number, group in enumerate(groups):
        for i in group:
            parts.setdefault((number, gradients[i].dtype), []).append(i)
    return [*parts.values()]


def _unique(name: str) -> str:
    """A name that no other operation of this graph has, because several may run at once."""
    if tf.executing_eagerly():
        return name
    number = count_in(tf.compat.v1.get_default_graph(), name)
    return name if number == 1 else f"{name}_{number}"


def _average_dense(gradients: Sequence[Any], how: NodeAverage, name: str) -> list[Any]:
    """Dense gradients, averaged over the node as one operation."""
    wide = [reducible(_wide(g), f"a gradient of shape {g.shape}") for g in gradients]
    packed, contexts = zip(*(how.compression.compress(g) for g in wide), strict=True)
    arguments: dict[str, Any] = {
        "op": how.op,
        "prescale_factor": 1.0 / how.predivide,
        "postscale_factor": how.predivide,
        "process_set": how.process_set,
        "ignore_name_scope": True,
        "name": name,
    }
    if len(packed) == 1:
        reduced = [horovod.allreduce(packed[0], **arguments)]
    else:
        reduced = horovod.grouped_allreduce([*packed], **arguments)
    unpacked = map(how.compression.decompress, reduced, contexts)
    return [_narrow(r, g.dtype) for r, g in zip(unpacked, gradients, strict=True)]


def _wide(tensor: Any) -> Any:
    """The tensor in a dtype that Horovod can average; a complex number becomes a pair."""
    if tensor.dtype.is_complex:
        return tf.bitcast(tensor, tensor.dtype.real_dtype)
    return tensor if tensor.dtype in REDUCIBLE else tf.cast(tensor, tf.float32)


def _narrow(tensor: Any, dtype: Any) -> Any:
    """The inverse of ``_wide``."""
    return tf.bitcast(tensor, dtype) if dtype.is_complex else tf.cast(tensor, dtype)


def _average_sparse(gradient: Any, how: NodeAverage, name: str) -> Any:
    """The mean of a sparse gradient; the optimizer adds rows that occur several times.

    Horovod cannot gather rows while a rank is in its ``join``, so the ranks first count themselves.
    A graph does that during the forward pass.
    """
    if session.current().scope == "node" or how.process_set is not horovod.global_process_set:
        return _gather_rows(gradient, how, name)
    one = not_constant(tf.ones([]))
    present = horovod.allreduce(one, op=horovod.Sum, name=f"{name}_ranks", ignore_name_scope=True)

    def rows() -> tuple[Any, Any]:
        mean = _gather_rows(gradient, how, name)
        return mean.values, mean.indices

    def whole_table() -> tuple[Any, Any]:
        (mean,) = _average_dense([tf.convert_to_tensor(gradient)], how, f"{name}_dense")
        return mean, tf.range(tf.shape(mean, tf.int64)[0])

    values, indices = tf.cond(present >= how.process_set.size(), rows, whole_table)
    return tf.IndexedSlices(values, indices, gradient.dense_shape)


def _gather_rows(gradient: Any, how: NodeAverage, name: str) -> Any:
    arguments = {"process_set": how.process_set, "ignore_name_scope": True}
    values, what = gradient.values, f"the sparse gradient {name!r}"
    rows = gathered(_wide(values), what, name=f"{name}_values", **arguments)
    own = tf.cast(gradient.indices, tf.int64)  # dtypes may differ between ranks
    with tf.control_dependencies([rows] if how.in_order else []):
        indices = gathered(own, what, name=f"{name}_indices", **arguments)
    if how.op == horovod.Average:
        rows /= how.process_set.size()
    return tf.IndexedSlices(_narrow(rows, values.dtype), indices, gradient.dense_shape)


def _weight(how: NodeAverage) -> Any:
    """The factor for this rank's own gradients; a graph reads one that changes in every run."""
    if how.changing is None:
        return np.float64(how.current_weight())
    with tf.device("/cpu:0"):
        read = tf.numpy_function(lambda: np.float64(how.current_weight()), [], tf.float64)
    return tf.ensure_shape(read, [])


def scaled(gradient: Any, factor: Any) -> Any:
    """Return a dense or sparse gradient times a number."""
    if isinstance(gradient, tf.IndexedSlices):
        values = gradient.values * tf.cast(factor, gradient.dtype)
        return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
    return gradient * tf.cast(factor, gradient.dtype)
