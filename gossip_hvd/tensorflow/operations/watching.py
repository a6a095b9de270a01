"""Lets the watchdog see a script's operation over all ranks while Horovod carries it out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakSet

import numpy as np
import tensorflow as tf

from gossip_hvd.collectives.script_calls import ScriptCalls
from gossip_hvd.failures.waits import Facts, LazyFacts, waiting
from gossip_hvd.job import session
from gossip_hvd.tensorflow.host_calls import in_xla

_watched: WeakSet[Any] = WeakSet()
"""The graphs that have a watched operation."""


def watched(what: str, inputs: Sequence[Any], compute: Callable[[], list[Any]]) -> list[Any]:
    """Return the results of an operation of Horovod's over all ranks.

    In a graph only the first operation is watched, since each costs two calls of Python. A rank
    that does not run the graph is missing from that one too.

    Args:
        what: names the operation in errors.
        inputs: its tensors.
        compute: carries it out, or traces it.
    """
    if tf.executing_eagerly():
        current = session.current()
        place = current.operations.count_horovod_request()
        facts = LazyFacts(
            lambda: place.added_to(_facts(what, travels=False)) if place else _facts(what)
        )
        current.service(ScriptCalls).count()
        try:
            with waiting(facts):
                return compute()
        finally:
            if place is not None:
                place.complete()
    outputs, graph = compute(), tf.compat.v1.get_default_graph()
    session.current().service(ScriptCalls).begun += 1
    if graph not in _watched and not in_xla():
        _watched.add(graph)
        _trace_watch(what, inputs, outputs)
    return outputs


def _trace_watch(what: str, inputs: Sequence[Any], outputs: Sequence[Any]) -> None:
    key = object()

    def begin() -> np.bool_:
        session.current().watch.graph_waits.begin(key, lambda: _facts(f"{what} in a tf.function"))
        return np.True_

    def end() -> np.bool_:
        session.current().watch.graph_waits.end(key)
        return np.True_

    for tensors, call in ((inputs, begin), (outputs, end)):
        with tf.control_dependencies(tensors), tf.device("/cpu:0"):
            tf.numpy_function(call, [], tf.bool, stateful=True)


def _facts(what: str, *, travels: bool = True) -> Facts:
    current = session.current()
    return current.waits_for(range(current.world.size), what, travels=travels)
