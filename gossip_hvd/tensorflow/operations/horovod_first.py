"""Lets Horovod carry out a broadcast, gather or scatter over all ranks, unless it cannot.

It cannot while a rank is in ``join``, or if the result has more elements than it counts. This
library then does the work. Outside a graph, Horovod's refusal tells all ranks so. A graph cannot
catch an error, so there the ranks first count themselves, once in each run. They do so before a
group of tensors too.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import prod
from typing import Any

import numpy as np
import tensorflow as tf

from gossip_hvd.collectives import counting
from gossip_hvd.job import session
from gossip_hvd.job.horovod_cache import GATHERS
from gossip_hvd.tensorflow.operations.dispatch import (
    FEW,
    HOROVODS_DTYPES,
    BlockingCall,
    blocking_call,
    checks_sizes,
    dtypes_of,
    has_gpu_operations,
    horovod_answers,
    traced_name,
    unless_refused,
)

ByHorovod = Callable[[Sequence[Any]], list[Any]]
ByLibrary = Callable[..., list[Any]]
"""Also takes the argument ``after`` of ``world_operation``."""

ATTRIBUTE = "_gossip_hvd_roll_call"
"""Of a graph that has a ``RollCall``."""


def horovod_first(
    kind: str,
    name: str | None,
    process_set: Any,
    tensors: Sequence[Any],
    by_horovod: ByHorovod,
    by_library: ByLibrary,
) -> list[Any]:
    """Return the results of an operation, which is no all-reduce; both ways give the same ones."""
    if not tensors:
        return []
    if horovod_answers(process_set, tensors):
        return by_horovod(tensors)
    current, dtypes = session.current(), {*dtypes_of(tensors)}
    if current.scope == "node" or has_gpu_operations() or not dtypes <= {*HOROVODS_DTYPES}:
        return by_library(tensors)
    # Horovod's groups have one dtype, and in a graph it would choose their names itself.
    is_eager = tf.executing_eagerly()
    is_unfit = len(dtypes) > 1 if is_eager else len(tensors) > 1 and kind == "reducescatter"
    lacks_rows = kind != "broadcast" and any(tensor.shape.rank == 0 for tensor in tensors)
    if is_unfit or lacks_rows or current.world.size == 1:
        return by_library(tensors)
    token = checks_sizes.set(False)
    try:
        if not is_eager:
            return _in_graph(name or traced_name(f"{kind}.ranks"), tensors, by_horovod, by_library)
        return _outside_graph(kind, name, tensors, by_horovod, by_library)
    finally:
        checks_sizes.reset(token)


def _outside_graph(
    kind: str,
    name: str | None,
    tensors: Sequence[Any],
    by_horovod: ByHorovod,
    by_library: ByLibrary,
) -> list[Any]:
    """Carry out an operation outside a graph."""
    if len(tensors) > 1:
        return (by_horovod if _group_matches(kind, name, tensors) else by_library)(tensors)
    shape, current, given = tensors[0].shape.as_list(), session.current(), tensors
    if "tensorflow" not in current.with_join_fix:
        return by_library(tensors)
    if kind in GATHERS:
        current.horovod_cache.with_gathers.add("tensorflow")
        if prod(shape) * current.world.size > counting.MOST:  # A refusal tells the other ranks.
            given = [tf.zeros([shape[0], current.world.rank + 2, 0])]
    elif prod(shape) > counting.MOST or (kind == "broadcast" and prod(shape) <= FEW):
        return by_library(tensors)  # The size is equal on all ranks.
    return unless_refused(kind, tensors, partial(by_horovod, given), partial(by_library, tensors))


def _count_ranks(call: BlockingCall, name: str | None, largest: int, key: int = 0) -> bool:
    """Return whether no rank is in ``join``, none has too large a tensor, and all have this key."""
    ranks = session.current().world.size
    vote = np.array([largest * ranks <= counting.MOST, key], np.int64)
    (total,) = call("allreduce", [vote], name and f"{name}.ranks", {"op": "sum"})
    return bool(total.tolist() == [ranks, ranks * key])


def _group_matches(kind: str, name: str | None, tensors: Sequence[Any]) -> bool:
    """Return whether Horovod can carry out a group now; it might refuse only a part of it."""
    shapes = [tensor.shape.as_list() for tensor in tensors]
    common = [shape[1:] for shape in shapes] if kind == "allgather" else shapes
    key = zlib.crc32(f"{kind} {tensors[0].dtype.name} {common}".encode())
    return _count_ranks(blocking_call(), name, sum(map(prod, shapes)), key)


@dataclass
class RollCall:
    """Finds out in each run of a graph whether Horovod can carry out its operations.

    Attributes:
        names: of these operations. The smallest names the roll call, since the order of tracing
            may differ between ranks.
        largest: the most elements that one of their tensors is known to have.
        is_possible: the answer, a boolean tensor.
        last: the results of the latest operation.
    """

    names: list[str] = field(default_factory=list)
    largest: int = 0
    is_possible: Any = None
    last: Sequence[Any] = ()

    def trace(self, tensors: Sequence[Any]) -> None:
        """Add it to the graph; it waits for these tensors, since the data may end before."""
        count = blocking_call()

        def call(*sizes: Any) -> np.bool_:
            largest = max([self.largest, *map(int, sizes)])
            return np.bool_(_count_ranks(count, min(self.names), largest))

        # Python would get a copy of each tensor.
        sizes = [tf.size(one, tf.int64) for one in tensors if not one.shape.is_fully_defined()]
        with tf.control_dependencies(tensors), tf.device("/cpu:0"):
            answer = tf.numpy_function(call, sizes, tf.bool, stateful=True)
        self.is_possible = tf.reshape(answer, [])


def _in_graph(
    name: str, tensors: Sequence[Any], by_horovod: ByHorovod, by_library: ByLibrary
) -> list[Any]:
    """Trace both ways. Neither has state, so Horovod gets all operations of a graph at once."""
    graph = tf.compat.v1.get_default_graph()
    roll_call: RollCall = getattr(graph, ATTRIBUTE, None) or RollCall()
    setattr(graph, ATTRIBUTE, roll_call)
    roll_call.names.append(name)
    roll_call.largest = max(roll_call.largest, *(x.shape.num_elements() or 0 for x in tensors))
    if roll_call.is_possible is None:
        roll_call.trace(tensors)
    is_possible, before = roll_call.is_possible, roll_call.last
    found = tf.cond(
        is_possible, lambda: by_horovod(tensors), lambda: by_library(tensors, after=before)
    )
    roll_call.last = results = [*tf.nest.flatten(found)]
    fits = True
    if any(tensor.shape.num_elements() is None for tensor in tensors):
        largest = tf.reduce_max([tf.size(one, tf.int64) for one in (*tensors, *results)])
        fits = ~is_possible | (largest <= counting.MOST)
    with tf.control_dependencies(results):  # Other ranks need this one, even if it needs no result.
        tf.raw_ops.Assert(condition=fits, data=[counting.too_many(repr(name), "too many")])
    return results
