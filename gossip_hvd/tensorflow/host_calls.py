"""Runs a round, or other Python that changes variables, inside a training step of TensorFlow.

In a graph a round is one ``numpy_function``: its inputs are the variables' values after the local
step, its outputs their new values. So the graph runs it between this step and the next, in any loop
or condition, and with ``steps_per_execution``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.ops import control_flow_util

from gossip_hvd.adapter.variables.framework import Action, Compute, Shortcut
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import GRADIENTS
from gossip_hvd.tensorflow.graphs import not_inlined, stateful_marker
from gossip_hvd.tensorflow.step_start import ask_at_start
from gossip_hvd.tensorflow.variable_memory import Pack, TensorFlowMemory, native

trying_xla: ContextVar[bool] = ContextVar("trying_xla", default=False)
"""Set while a step is traced that will run uncompiled if XLA cannot compile it."""


def run_on_host(
    memory: TensorFlowMemory,
    slots: Sequence[str],
    action: Action,
    numbers: Sequence[Any],
    gradients: Mapping[int, Any],
    after: Sequence[Any] = (),
    *,
    staged: bool = False,
) -> dict[int, Any]:
    """Do what ``Framework.run`` describes, once the tensors in ``after`` have been computed.

    With ``staged``, their operations have given the values to ``memory.stage`` already.
    """
    refuse_strategy_and_xla()
    tensors = [tf.convert_to_tensor(number) for number in numbers]
    count = len(tensors)
    places: list[tuple[str, Pack]] = []
    for slot in slots:
        packs = memory.packs(sorted(gradients) if slot == GRADIENTS else memory.variables(slot))
        places += [(slot, pack) for pack in packs]
        if not staged:
            values = gradients if slot == GRADIENTS else memory.read_variables(slot)
            tensors += [pack.join(values) for pack in packs]

    def body(*arrays: Any) -> list[Any]:
        given: dict[str, dict[Pack, Any]] = {slot: {} for slot in slots}
        if not staged:
            for (slot, pack), array in zip(places, arrays[count:], strict=False):
                given[slot][pack] = array
        memory.use_values(None if staged else given)
        try:
            action(*map(float, arrays[:count]))
            return [memory.values_of(slot, pack) for slot, pack in places]
        finally:
            memory.use_variables()

    results = _call(body, [*tensors, *after], [pack.dtype for _, pack in places])
    changed: dict[int, Any] = {}
    for (slot, pack), result in zip(places, results, strict=True):
        if slot == GRADIENTS:
            changed.update(pack.split(result))
        else:
            memory.assign(slot, pack, result)
    return changed


def call_with_variables(action: Callable[[], None], variables: Sequence[Any]) -> None:
    """Let the graph call a function that reads and assigns variables as eager code does.

    The graph does not see those accesses. So it assigns each variable its own value before and
    after the call, which copies nothing, and TensorFlow keeps all other uses in their order. The
    function may also change the variables that the graph has used so far.
    """
    graph, used = tf.compat.v1.get_default_graph(), [*map(native, variables)]
    while graph.building_function:
        used += graph._watched_variables  # ``variables`` is empty until the trace ends.
        graph = graph.outer_graph
    ordered = {id(variable): variable for variable in used}.values()

    def assign_own_values() -> list[Any]:
        return [variable.assign(variable.read_value(), read_value=False) for variable in ordered]

    def body() -> np.bool_:
        action()
        return np.True_

    with tf.control_dependencies(assign_own_values()):
        done = _call(body, [], [tf.bool])
    with tf.control_dependencies(done):
        assign_own_values()


def branch_on_host(
    is_due: Callable[..., bool],
    trace: Callable[[], dict[int, Any]],
    otherwise: Mapping[int, Any],
    numbers: Sequence[Any] = (),
) -> dict[int, Any]:
    """Return the tensors of ``trace``, or others; each run of a graph asks ``is_due(*numbers)``."""
    if tf.executing_eagerly():
        return trace() if is_due(*map(float, numbers)) else dict(otherwise)
    (answer,) = _call(lambda *values: np.bool_(is_due(*map(float, values))), numbers, [tf.bool])
    return _branch(tf.ensure_shape(answer, ()), trace, otherwise)


def branch_on_start(
    key: str, is_due: Callable[[], bool], trace: Callable[[], dict[int, Any]]
) -> None:
    """Run ``trace`` if it is due; a graph asks that at the start of the step of this model."""
    if tf.executing_eagerly():
        if is_due():
            trace()
        return
    answer = ask_at_start(key, is_due)
    with tf.device("/cpu:0"), tf.control_dependencies([stateful_marker()]):
        answer = answer > 0
    _branch(answer, trace, {})


def _branch(
    answer: Any, trace: Callable[[], dict[int, Any]], otherwise: Mapping[int, Any]
) -> dict[int, Any]:
    apart, parts = not_inlined(lambda: _parts_of(trace())), _parts_of(otherwise)
    # A condition needs a result even if ``trace`` has none.
    results, _ = tf.cond(answer, lambda: (apart(), answer), lambda: (parts, answer))
    return _from_parts(results, otherwise)


def _parts_of(gradients: Mapping[int, Any]) -> dict[int, Any]:
    """Return dense tensors only: a sparse gradient's values keep its key i, its indices get ~i."""
    parts = dict(gradients)
    for i, one in gradients.items():
        if isinstance(one, tf.IndexedSlices):
            parts[i], parts[~i] = one.values, tf.cast(one.indices, tf.int64)
    return parts


def _from_parts(parts: Mapping[int, Any], like: Mapping[int, Any]) -> dict[int, Any]:
    """Undo ``_parts_of``; ``like`` are gradients of the same kinds."""
    return {
        i: tf.IndexedSlices(parts[i], parts[~i], one.dense_shape) if ~i in parts else parts[i]
        for i, one in like.items()
    }


def shortcut_in_graph(key: str, are_equal: Callable[[], bool]) -> Shortcut:
    """Do what ``Framework.shortcut_if`` describes.

    A condition without state yields each result of its branch as soon as that exists, and does not
    wait for the inputs of the other branch.
    """
    if tf.executing_eagerly():
        return lambda tensors, compute: compute(tensors)
    is_open = ask_at_start(key, are_equal) > 0

    def shortcut(tensors: Mapping[int, Any], compute: Compute) -> dict[int, Any]:
        parts = _parts_of(tensors)

        def empty() -> dict[int, Any]:
            return {i: tf.zeros([0] * (t.shape.rank or 0), t.dtype) for i, t in parts.items()}

        # While an operation waits with a tensor, no other may reuse that tensor's memory.
        later = _parts_of(compute(_from_parts(tf.cond(is_open, empty, lambda: parts), tensors)))
        chosen = tf.cond(is_open, lambda: parts, lambda: later)
        for i, tensor in tensors.items():  # A sparse gradient may have got more rows.
            chosen[i].set_shape([None, *parts[i].shape[1:]] if ~i in parts else tensor.shape)
        return _from_parts(chosen, tensors)

    return shortcut


def call_with_variables_if(
    is_due: Callable[[], bool], action: Callable[[], None], variables: Sequence[Any]
) -> None:
    """Do what ``call_with_variables`` does, in the few steps in which it is due.

    A graph asks ``is_due`` only after all that has changed the first variable in this step.
    """
    if tf.executing_eagerly():
        if is_due():
            action()
        return

    def trace() -> dict[int, Any]:
        call_with_variables(action, variables)
        return {}

    # To read its values would copy a variable that has sparse updates.
    with tf.control_dependencies([tf.raw_ops.VariableShape(input=native(variables[0]).handle)]):
        branch_on_host(is_due, trace, {})


def _call(body: Any, tensors: Sequence[Any], dtypes: Sequence[Any]) -> list[Any]:
    """Run ``body`` on tensors, now or in the graph."""
    if tf.executing_eagerly():
        return [tf.convert_to_tensor(a) for a in body(*(np.asarray(t) for t in tensors))]
    with tf.device("/cpu:0"):
        results = tf.numpy_function(body, tensors, dtypes, stateful=True)
    return list(results) if isinstance(results, list | tuple) else [results] * bool(dtypes)


def in_xla() -> bool:
    """Whether what is being traced will be compiled by XLA."""
    return not tf.executing_eagerly() and bool(
        control_flow_util.GraphOrParentsInXlaContext(tf.compat.v1.get_default_graph())
    )


def must_stay_in_graph() -> bool:
    """Whether what is being traced cannot call Python, since XLA will compile it in any case."""
    return in_xla() and not trying_xla.get()


def refuse_strategy_and_xla() -> None:
    """Refuse a training step that ``tf.distribute`` distributes too, or that XLA compiles.

    Raises:
        ConfigError: says what to do.
    """
    if tf.distribute.has_strategy():
        raise ConfigError(
            f"tf.distribute: {type(tf.distribute.get_strategy()).__name__} distributes this step, "
            "and so would gossip_hvd. Use one of them: start one rank for each GPU, and build "
            "model and optimizer outside strategy.scope()."
        )
    if must_stay_in_graph():
        raise ConfigError(
            "XLA cannot compile this training step: gradients and weights leave the graph for "
            "other ranks. Compute the gradients in a tf.function with jit_compile=True, and apply "
            "them in one with jit_compile=False."
        )
