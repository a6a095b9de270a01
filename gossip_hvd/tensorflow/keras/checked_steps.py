"""Reads from Keras's optimizers and variables what ``adapter.checks`` compares.

In a graph every step hands a few numbers to one Python function, which decides what is due.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import ml_dtypes
import numpy as np

from gossip_hvd.adapter.checks import hyperparameters, rare_rows, shared_updates
from gossip_hvd.adapter.checks.checks import Checks
from gossip_hvd.adapter.checks.hyperparameters import Details, Reading
from gossip_hvd.adapter.checks.shared_updates import VALUES, Probe
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables import VariablesTraining, trainings
from gossip_hvd.job import session
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.unaveraged import stepping
from gossip_hvd.tensorflow.keras.versions import is_optimizer, ops, version_of
from gossip_hvd.tensorflow.variables import dtype_name

Update = Callable[[], Any]

_from_tapes: weakref.WeakKeyDictionary[Checks, Any] = weakref.WeakKeyDictionary()
"""The sample of the gradients that a tape has returned last."""

_inner: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()
"""For each optimizer, weak references to it and to those inside it."""


def taped(training: VariablesTraining, grads: Sequence[Any], variables: Sequence[Any]) -> None:
    """A tape has averaged these gradients; the optimizer's step comes later."""
    checks = training.checks
    if not checks.enabled:
        return
    count, sampled = _counted(training)

    def on_host(values: dict[str, Any]) -> None:
        count()
        _from_tapes[checks] = values.get("gradient")

    found = {"gradient": _sample_gradients(sampled, grads, variables)} if sampled else {}
    _call(on_host, found)


def checked(
    training: VariablesTraining,
    optimizer: Any,
    update: Update,
    grads: Sequence[Any],
    variables: Sequence[Any],
    own: Sequence[Any] = (),
) -> Any:
    """Run an optimizer's update, and tell the checks about it.

    Args:
        training: averages its gradients, for the optimizer itself or for a tape.
        optimizer: whose hyperparameters are read.
        update: the step; its result is returned.
        grads: averaged; one for each variable, or None.
        variables: those of this step.
        own: this rank's gradients before the average, which may have made sparse ones dense.
    """
    checks = training.checks
    if not checks.enabled or _in_xla():
        return update()
    of_tape = training.owner == "tape"
    count, sampled = _counted(training, counts=not of_tape)
    leaves, scaled = _leaves(optimizer)
    own_rates = (version_of(one).rate(one) for one in leaves)
    found = {f"rate {i}": 0.0 if rate is None else rate for i, rate in enumerate(own_rates)}
    found["steps"] = ops.convert_to_tensor(leaves[0].iterations)
    tables = _tables(training, grads, variables, own or grads, found)
    if sampled:
        found["used"] = _sample_gradients(sampled, grads, variables)
        found["before"] = _sample(sampled, [v for v, _ in sampled.values()])
    result = update()
    if sampled:
        found["after"] = _sample(sampled, [v for v, _ in sampled.values()])
    names = list(sampled)
    epsilons = [float(ml_dtypes.finfo(_dtype(v)).eps) for v, _ in sampled.values()]  # type: ignore[no-untyped-call]
    kept = [weakref.ref(one) for one in leaves]
    kind = type(leaves[0] if len(leaves) == 1 else optimizer).__name__

    def on_host(values: dict[str, Any]) -> None:
        count()
        which = [f" of inner optimizer {i}" * (len(kept) > 1) for i in range(len(kept))]
        rates = {f"the learning rate{w}": float(values[f"rate {i}"]) for i, w in enumerate(which)}
        details = functools.partial(_details, kept, which, int(values["steps"]), scaled)
        checks.stepping(Reading(rates, details))
        gradient = _from_tapes.pop(checks, None) if of_tape else values.get("used")
        if names and gradient is not None and checks.probing:
            rows = (values[row] for row in ("used", "before", "after"))
            checks.stepped(Probe(names, epsilons, gradient, *rows))
        if checks.rows.watching:
            for name, (shape, sparse) in tables.items():
                squares = values[f"squares {name}"]
                rows_used = values[f"rows {name}"] if sparse else np.arange(len(squares))
                used = squares != 0
                checks.rows.see(name, shape, rows_used[used], squares[used], kind, sparse=sparse)
            checks.rows.seen()

    _call(on_host, found)
    return result


def follow_plain_steps(kind: type, name: str) -> None:
    """Wrap ``apply`` or ``apply_gradients`` of ordinary optimizers, which a tape may feed."""
    if framework().name != "tensorflow":
        return
    kind = next(base for base in kind.__mro__ if name in vars(base))
    original = vars(kind)[name]

    def step(optimizer: Any, grads: Sequence[Any], variables: Sequence[Any], update: Update) -> Any:
        if stepping.get() is not None or not session.is_initialized():
            return update()
        tapes = [one for one in trainings(running()) if one.owner == "tape"]
        tape = next((one for one in reversed(tapes) if any(map(one.trains, variables))), None)
        return update() if tape is None else checked(tape, optimizer, update, grads, variables)

    def apply(self: Any, grads: Any, trainable_variables: Any = None, **more: Any) -> Any:
        given = trainable_variables if trainable_variables is None else list(trainable_variables)
        variables = getattr(self, "_trainable_variables", ()) if given is None else given
        return step(self, grads, variables, lambda: original(self, grads, given, **more))

    def apply_gradients(self: Any, grads_and_vars: Any, *args: Any, **more: Any) -> Any:
        pairs = list(grads_and_vars)
        grads, variables = [g for g, _ in pairs], [v for _, v in pairs]
        return step(self, grads, variables, lambda: original(self, pairs, *args, **more))

    method = functools.wraps(original)(apply if name == "apply" else apply_gradients)
    setattr(kind, name, framework().untraced(method))


Sampled = dict[str, tuple[Any, Any]]
"""By name, a variable and the flat indices of its sample."""


def _counted(
    training: VariablesTraining, *, counts: bool = True
) -> tuple[Callable[[], None], Sampled]:
    """Count a reduction now, or return what does so in the graph; and what has to be sampled."""
    checks, model, graph = training.checks, weakref.ref(training.model), framework().tracing()

    def count() -> None:
        if counts and (alive := model()) is not None:
            checks.reduced(alive.engine.scheduler.reductions)

    if not graph:
        count()
    named = training.named if (checks.probes if graph else checks.probing) else {}
    shapes = {name: tuple(v.shape) for name, v in named.items() if "float" in dtype_name(v)}
    sampled = {name: (named[name], at) for name, at in shared_updates.sampled(shapes).items()}
    return count if graph else lambda: None, sampled


def _leaves(optimizer: Any) -> tuple[list[Any], bool]:
    """The optimizers that have learning rates of their own, and whether a loss scaler is there."""
    if optimizer not in _inner:
        every = nested(optimizer)
        leaves = [one for one in every if len(nested(one)) == 1] or [optimizer]
        scaled = any(is_optimizer(one, "LossScaleOptimizer") for one in every)
        held = "_gossip_hvd_held_by" in vars(optimizer)
        held = held or getattr(optimizer, "_is_wrapped_by_loss_scale_optimizer", False)
        chosen = hyperparameters.spread(leaves, hyperparameters.GROUPS)
        _inner[optimizer] = [scaled or held, *map(weakref.ref, chosen)]
    scaled, *kept = _inner[optimizer]
    return [alive for one in kept if (alive := one()) is not None] or [optimizer], scaled


def _details(kept: list[Any], which: list[str], steps: int, scaled: bool) -> Details:
    values: dict[str, float] = {hyperparameters.STATE_STEPS: steps}
    for reference, words in zip(kept, which, strict=True):
        if (one := reference()) is not None:
            for name, value in hyperparameters.chosen_by_the_user(type(one), vars(one)).items():
                values[f"the optimizer's {name}{words}"] = value
    return Details(values, scaled)


def _tables(
    training: VariablesTraining,
    grads: Sequence[Any],
    variables: Sequence[Any],
    own: Sequence[Any],
    found: dict[str, Any],
) -> dict[str, tuple[tuple[int, ...], bool]]:
    """Shape and sparseness of each table by name; ``found`` gets the rows of its gradient."""
    if not training.checks.rows.watching:
        return {}
    key, tables = framework().key, {}
    names = {key(variable): name for name, variable in training.named.items()}
    for averaged, variable, mine in zip(grads, variables, own, strict=False):
        gradient = averaged if _is_sliced(averaged) or not _is_sliced(mine) else mine
        name, shape, sparse = names.get(key(variable)), tuple(variable.shape), _is_sliced(gradient)
        if not (name and rare_rows.is_table(shape) and "float" in dtype_name(variable)):
            continue
        # A graph would go over every large matrix in every step.
        if sparse or (_is_dense(gradient) and not framework().tracing()):
            rows = ops.cast(gradient.values if sparse else gradient, "float32")
            found[f"squares {name}"] = _backend().sum(rows * rows, 1)
            found.update({f"rows {name}": gradient.indices} if sparse else {})
            tables[name] = shape, sparse
    return tables


def _sample_gradients(sampled: Sampled, grads: Sequence[Any], variables: Sequence[Any]) -> Any:
    key = framework().key
    given = {key(v): g for g, v in zip(grads, variables, strict=False) if _is_dense(g)}
    return _sample(sampled, [given.get(key(variable)) for variable, _ in sampled.values()])


def _sample(sampled: Sampled, tensors: Sequence[Any]) -> Any:
    """A row of values for each tensor; zeros for None."""
    backend, rows = _backend(), []
    for (_, places), tensor in zip(sampled.values(), tensors, strict=True):
        if tensor is None:
            rows.append(ops.convert_to_tensor(np.zeros(VALUES)))
        else:
            flat = backend.reshape(ops.convert_to_tensor(tensor), [-1])
            rows.append(ops.cast(backend.take(flat, places), "float64"))
    return backend.stack([ops.cast(row, "float64") for row in rows])


@functools.cache
def _backend() -> Any:
    """``reshape``, ``stack``, ``sum`` and ``take`` of the backend, also without Keras 3."""
    if framework().name != "tensorflow":
        return ops
    tf = import_module("tensorflow")
    return SimpleNamespace(reshape=tf.reshape, stack=tf.stack, sum=tf.reduce_sum, take=tf.gather)


def _call(function: Callable[[dict[str, Any]], None], tensors: dict[str, Any]) -> None:
    """Call a function with the values of tensors, now or whenever the graph comes here."""
    names = list(tensors)
    if not framework().tracing():
        function({name: ops.convert_to_numpy(tensor) for name, tensor in tensors.items()})
        return

    def body(*arrays: Any) -> list[Any]:
        function(dict(zip(names, arrays, strict=True)))
        return []

    tf = import_module("tensorflow")
    with tf.device("/cpu:0"):
        tf.numpy_function(body, list(tensors.values()), [], stateful=True)


def _in_xla() -> bool:
    """Whether XLA compiles this update, which a program may do apart from its tape."""
    return framework().tracing() and import_module("gossip_hvd.tensorflow.framework").in_xla()


def _dtype(variable: Any) -> Any:
    return getattr(ml_dtypes, name := dtype_name(variable), None) or np.dtype(name)


def _is_sliced(gradient: Any) -> bool:
    return hasattr(gradient, "dense_shape")  # TensorFlow's IndexedSlices


def _is_dense(gradient: Any) -> bool:
    return not (gradient is None or _is_sliced(gradient) or getattr(gradient, "is_sparse", False))
