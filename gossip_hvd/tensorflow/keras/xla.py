"""Splits a training step with ``jit_compile=True``, since XLA cannot compile an exchange.

    train_step, without its update ─► average ─► update ─► round
    └───────────── XLA ───────────┘             └─ XLA ─┘

While ``train_step`` is traced, a distributed optimizer only notes what it is asked to apply. That
is the same step if nothing after the call uses the variables that it changes, which is checked.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from importlib import import_module
from typing import Any, NamedTuple

import keras

from gossip_hvd.adapter.variables import backend_variable
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import variables_of
from gossip_hvd.tensorflow.keras.train_function import forget_train_function
from gossip_hvd.tensorflow.keras.versions import is_optimizer, version_of

log = logging.getLogger("gossip_hvd")

NOT_SEPARABLE = (
    "train_step calls Python or other ranks, or applies gradients inside a condition, a loop or "
    "another tf.function"
)


class _Deferred(NamedTuple):
    """The arguments of an optimizer's step, and after how many operations it came."""

    optimizer: Any
    update: Callable[..., Any]
    gradients: list[Any]
    variables: list[Any]
    position: int


_deferred: ContextVar[list[_Deferred] | None] = ContextVar("deferred", default=None)

compiled_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
"""Those whose gradients come from a split step. Their updates are compiled in every graph, also in
that of ``join``, since the ranks of a node must round alike."""


def split_if_compiled(model: Any) -> None:
    """Replace a model's ``jit_compile=True`` by a ``train_step`` that is compiled in parts."""
    if keras.backend.backend() != "tensorflow" or not model.jit_compile:
        return
    function = model.train_function
    model.jit_compile = False
    model.train_function = function  # Keras 2 has dropped it, even one of the user.
    forget_train_function(model, "jit_compile")
    undo_split(model)
    vars(model)["train_step"] = _split_step(model.train_step, version_of(model).major == 2)


def undo_split(model: Any) -> None:
    """Give a model its own ``train_step`` back."""
    if (original := getattr(model.train_step, "_gossip_hvd_whole", None)) is not None:
        vars(model)["train_step"] = original
        compiled_optimizers.difference_update(filter(is_optimizer, vars(model).values()))


def defer_step(optimizer: Any, update: Callable[..., Any], gradients: Any, variables: Any) -> bool:
    """Note a step if a split ``train_step`` is being traced; return whether one is."""
    if (steps := _deferred.get()) is None:
        return False
    tf = import_module("tensorflow")
    graph = tf.compat.v1.get_default_graph()
    # Another tf.function would keep a trace without the update, and a condition may skip it.
    if graph.name != "gossip_hvd_gradients":
        raise ConfigError("a step inside a condition, loop or function cannot be deferred.")
    trained = version_of(optimizer).trained(optimizer) if variables is None else list(variables)
    # Variables that accumulate gradients are read now, since the step may clear them next.
    given = map(backend_variable, gradients)
    values = [one.read_value() if isinstance(one, tf.Variable) else one for one in given]
    position = len(graph.get_operations())
    steps.append(_Deferred(optimizer, update, values, trained, position))
    return True


def run_update(optimizer: Any, update: Callable[..., Any], gradients: Any, variables: Any) -> Any:
    """Call an optimizer's own update; XLA compiles it if it has compiled the gradients."""
    if optimizer not in compiled_optimizers or not framework().tracing():
        return update(gradients, variables)
    tf = import_module("tensorflow")

    def without_result(given: Any) -> None:
        update(given, variables)

    # XLA would compile a sparse update again for every number of rows.
    is_dense = not any(isinstance(gradient, tf.IndexedSlices) for gradient in gradients)
    tf.function(without_result, autograph=False, jit_compile=is_dense)(gradients)
    return optimizer.iterations


def _split_step(whole: Callable[[Any], Any], autograph: bool) -> Any:
    tf = import_module("tensorflow")
    reported: set[str] = set()

    def converted(data: Any) -> Any:  # Keras 2 lets AutoGraph convert ``train_step``.
        status = tf.__internal__.autograph.control_status_ctx()
        wanted = type(status)(type(status.status).ENABLED) if autograph else status
        return tf.__internal__.autograph.tf_convert(whole, wanted)(data)

    def train_step(data: Any) -> Any:
        if tf.executing_eagerly():
            return whole(data)
        try:
            function, steps = _trace_without_updates(converted, data)
            reason = _why_not_split(function.graph, steps)
        except ConfigError:  # Another cause than XLA raises it again below.
            reason = NOT_SEPARABLE
        if reason:
            if reason not in reported and session.current().world.rank == 0:
                log.warning("gossip_hvd: jit_compile is set to False, since %s.", reason)
            reported.add(reason)
            return converted(data)
        logs, results = function()
        for step, (gradients, loss) in zip(steps, results, strict=True):
            compiled_optimizers.add(step.optimizer)
            step.optimizer._note_loss(loss)
            step.optimizer._step_together(step.update, gradients, step.variables)
        return logs

    split = tf.autograph.experimental.do_not_convert(train_step)
    split._gossip_hvd_whole = whole
    return split


def _trace_without_updates(whole: Callable[[Any], Any], data: Any) -> tuple[Any, list[_Deferred]]:
    """Return a compiled function for the logs and each step's gradients and loss, and the steps."""
    tf = import_module("tensorflow")
    steps: list[_Deferred] = []

    def gossip_hvd_gradients() -> Any:
        steps.clear()  # A function that creates variables is traced twice.
        logs = whole(data)
        return logs, [(one.gradients, one.optimizer._loss) for one in steps]

    token = _deferred.set(steps)
    try:
        function = tf.function(gossip_hvd_gradients, autograph=False, jit_compile=True)
        return function.get_concrete_function(), steps
    finally:
        _deferred.reset(token)


def _why_not_split(graph: Any, steps: Sequence[_Deferred]) -> str:
    operations = graph.get_operations()
    if any("PyFunc" in one.type or one.type.startswith("Horovod") for one in operations):
        return NOT_SEPARABLE
    inside = {id(outer): inner.name for outer, inner in graph.captures}
    for step in steps:
        variables = (*step.variables, *variables_of(step.optimizer))
        changed = {inside.get(id(backend_variable(variable).handle)) for variable in variables}
        used = {tensor.name for one in operations[step.position :] for tensor in one.inputs}
        if changed & used:
            return "train_step uses variables after their update: weights, or the optimizer's own"
    return ""
