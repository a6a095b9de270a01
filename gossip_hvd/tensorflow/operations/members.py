"""Which ranks take part in an operation: those of a process set, or all."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import horovod.tensorflow as horovod
import numpy as np
import tensorflow as tf

from gossip_hvd.errors import ConfigError
from gossip_hvd.job import ranks, session
from gossip_hvd.tensorflow.operations.names import traced_name


def horovod_answers(process_set: Any) -> bool:
    """Whether Horovod itself knows the ranks that take part.

    Raises:
        ConfigError: for a process set in scope ``"node"``.
    """
    current = session.current()
    if current.scope == "world":
        return True
    if process_set is None or process_set is horovod.global_process_set:
        return False
    raise ConfigError(
        "process_set: in scope 'node' Horovod knows the ranks of one node only. Use "
        "init(horovod_scope='world') for process sets, or horovod.tensorflow's own operations "
        "inside the node."
    )


def rank_in(process_set: Any) -> Any:
    """This rank's position among the ranks that take part, as an int32 tensor."""
    return as_tensor(_given(process_set).rank if horovod_answers(process_set) else ranks.rank)


def size_of(process_set: Any) -> Any:
    """The number of ranks that take part, as an int32 tensor."""
    return as_tensor(_given(process_set).size if horovod_answers(process_set) else ranks.size)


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
    return session.current().count_in_graph(once, in_every_run)


def horovod_arguments(
    kind: str, name: str | None, ignore_name_scope: bool, process_set: Any
) -> dict[str, Any]:
    """The arguments that tell Horovod which operation is meant, and for which ranks."""
    members = _given(process_set)
    if name is None and not tf.executing_eagerly():
        name, ignore_name_scope = traced_name(kind, members.process_set_id), True
    return {"name": name, "ignore_name_scope": ignore_name_scope, "process_set": members}


def _given(process_set: Any) -> Any:
    return horovod.global_process_set if process_set is None else process_set
