"""Reads from Keras's optimizers and variables what the subscribers of a sampler want.

In a graph every step hands a few numbers to a Python function, which decides what is due.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import ml_dtypes
import numpy as np

from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables.training import VariablesTraining, backend_variable, trainings
from gossip_hvd.auto.sampling import hyperparameters
from gossip_hvd.auto.sampling.hyperparameters import Details, Reading
from gossip_hvd.auto.sampling.sampler import StepSampler, Values
from gossip_hvd.auto.sampling.samples import (
    Probe,
    Sample,
    TableGradient,
    is_table,
)
from gossip_hvd.buffer.sampling import places_in, places_of_step, spread
from gossip_hvd.job import session
from gossip_hvd.job.collective_count import CAUSE, begin_count, end_count
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.corrected_rates import correcting
from gossip_hvd.tensorflow.keras.nesting import nested
from gossip_hvd.tensorflow.keras.sampled_optimizer import SampledOptimizer
from gossip_hvd.tensorflow.keras.step_responses import (
    clipping_factors,
    clipping_limit,
    responses_of,
    stepping_optimizers,
)
from gossip_hvd.tensorflow.keras.unaveraged import stepping
from gossip_hvd.tensorflow.keras.versions import is_optimizer, is_stock, ops, version_of
from gossip_hvd.tensorflow.variables import dtype_name

Update = Callable[[], Any]

_from_tapes: weakref.WeakKeyDictionary[StepSampler, Any] = weakref.WeakKeyDictionary()
"""The sample of the gradients that a tape has returned last."""

_inner: weakref.WeakKeyDictionary[Any, list[Any]] = weakref.WeakKeyDictionary()
"""For each optimizer, weak references to it and to those inside it."""


def taped(training: VariablesTraining, grads: Sequence[Any], variables: Sequence[Any]) -> None:
    """A tape has averaged its gradients; the round and the optimizer's step come later."""
    sampler = training.sampler
    if not sampler.enabled:
        return
    with sampler.reading(*Values):
        count, is_traced = _counter(training), framework().tracing()
        is_counted_first = is_traced and training.how.routes is not None
        if not is_traced:  # Only a step that is due is sampled then.
            count()
        sampled = _sampled(training)
        sample = functools.partial(_sample_gradients, sampled, grads, variables)
        found: dict[str, Any] = {"gradient": sample} if sampled else {}

        def on_host(values: dict[str, Any]) -> bool:
            _from_tapes[sampler] = values.get("gradient")
            if is_traced and not is_counted_first:
                count()
            sampler.stepping()  # No optimizer may follow.
            return sampler.wants(Values.WEIGHTS)

        def count_first() -> bool:
            count()
            if not (is_due := any(map(sampler.wants, Values))):
                sampler.stepping()
            return is_due

        def trace() -> Any:
            return _call(sampler, on_host, found)

        if not is_counted_first:
            _weigh_if(trace(), training)
            return
        tf, starts = map(import_module, ("tensorflow", "gossip_hvd.tensorflow.step_start"))
        due = starts.ask_at_start(training.model.key, count_first) > 0
        _weigh_if(tf.cond(due, _not_inlined(trace), lambda: due), training)


def check_before_average(training: VariablesTraining, optimizer: Any) -> Any:
    """Trace the first part of ``checked`` now, if Horovod may average the step's gradients.

    That part keeps all variables from changing. After the average it would wait for the step's
    round, and so would their updates. Returns ``due`` for ``checked``, or None.
    """
    sampler, due = training.sampler, None
    if sampler.enabled and training.how.routes and framework().tracing() and not _in_xla():
        with sampler.reading(*Values):
            responses_of(optimizer, training.model)
            due = _before_update(training, optimizer)
    return due


def checked(
    training: VariablesTraining,
    optimizer: Any,
    update: Update,
    grads: Sequence[Any],
    variables: Sequence[Any],
    own: Sequence[Any] = (),
    due: Any = None,
) -> Any:
    """Run an optimizer's update with ``lr_correction``, and tell the sampler about it.

    Args:
        training: averages its gradients, for the optimizer itself or for a tape.
        optimizer: whose hyperparameters are read.
        update: the step; its result is returned.
        grads: averaged; one for each variable, or None.
        variables: those of this step.
        own: this rank's gradients before the average, which may have made sparse ones dense.
        due: the result of ``check_before_average`` for this step, if that was called.
    """
    sampler, after_update = training.sampler, None
    if _in_xla():
        cause = "XLA compiles its update apart from the tape"
        training.model.cannot_correct_lr(type(optimizer).__name__, cause)
        return update()
    if sampler.enabled:
        with sampler.reading(*Values):
            responses_of(optimizer, training.model)  # on all ranks, in case its step communicates
            due = _before_update(training, optimizer) if due is None else due
            after_update = _probe(training, optimizer, grads, variables, own or grads, due)
    with correcting(optimizer, training.model), _guarding_gossip(training, optimizer):
        result = update()
    if after_update is not None:
        with sampler.reading(Values.STEP, Values.TABLES):
            after_update()
    return result


@contextmanager
def _guarding_gossip(training: VariablesTraining, optimizer: Any) -> Iterator[None]:
    """Around an update, or its trace: forbid gossip if that would break the optimizer."""
    model, evidence = training.model, training.model.factory.evidence
    if (
        not (training.sampler.chooses_method and model.traits.has_local_steps)
        or evidence.known.forbids_gossip
    ):
        yield
        return
    clips = any(getattr(one, "clipvalue", None) for one in stepping_optimizers(optimizer))
    if clips and model.factory.facts.is_linear:
        evidence.forbid_gossip("the optimizer clips gradients by value, which gossip cannot follow")
    before = begin_count(model.session)
    yield
    if end_count(model.session, before):
        evidence.forbid_gossip(CAUSE)


def _before_update(training: VariablesTraining, optimizer: Any) -> Any:
    """Count the step, and compare hyperparameters and weights; returns whether more is due."""
    sampler, of_tape = training.sampler, training.owner == "tape"
    count, found = _counter(training), {}
    leaves, scaled = _leaves(optimizer)
    kept = [weakref.ref(one) for one in leaves]
    which = [f" of inner optimizer {i}" * (len(kept) > 1) for i in range(len(kept))]
    if sampler.wants(Values.HYPERPARAMETERS):
        with sampler.reading(Values.HYPERPARAMETERS):
            found = _rates(leaves, which)
    elif of_tape and training.how.routes and framework().tracing():
        starts = import_module("gossip_hvd.tensorflow.step_start")
        wanted = Values.STEP, Values.TABLES
        return starts.ask_at_start(training.model.key, lambda: any(map(sampler.wants, wanted))) > 0
    elif of_tape:
        return True

    def on_host(values: dict[str, Any]) -> bool:
        if not of_tape:
            count()
        reading = None
        if values:
            details = functools.partial(_details, kept, which, int(values.pop("steps")), scaled)
            reading = Reading({name: float(rate) for name, rate in values.items()}, details)
        sampler.stepping(reading)
        return any(map(sampler.wants, (Values.WEIGHTS, Values.STEP, Values.TABLES)))

    due = _call(sampler, on_host, found)
    if not of_tape:
        _weigh_if(due, training)
    return due


def _rates(optimizers: Sequence[Any], which: Sequence[str]) -> dict[str, Any]:
    """Return the learning rates by their names in a warning, and the count of steps."""
    found = {"steps": ops.convert_to_tensor(optimizers[0].iterations)}
    for words, one in zip(which, optimizers, strict=True):
        if (rate := version_of(one).rate(one)) is not None:
            found[f"the learning rate{words}"] = rate
    return found


def _probe(
    training: VariablesTraining,
    optimizer: Any,
    grads: Sequence[Any],
    variables: Sequence[Any],
    own: Sequence[Any],
    due: Any,
) -> Callable[[], None] | None:
    """Sample what an update begins with; returns what to call after it, if anything is due."""
    sampler, of_tape, sampled = training.sampler, training.owner == "tape", _sampled(training)
    found: dict[str, Any] = {}
    tables = {}
    with sampler.reading(Values.TABLES):
        tables = _tables(training, grads, variables, own, found)
    if not (sampled or _is_read(sampler, Values.TABLES)):
        return None
    # A sparse gradient is sampled as zeros, and TensorFlow copies its whole table for each read.
    key = framework().key
    sparse = {key(v) for g, v in zip(grads, variables, strict=False) if _is_sliced(g)}
    read = [None if key(variable) in sparse else variable for variable, _ in sampled.values()]
    if sampled:
        found["used"] = _when_needed(_sample_gradients, sampled, grads, variables)
        found["before"] = _sample_if(due, sampled, read)
    if sampled and sampler.chooses_method:
        found["own"] = _when_needed(_sample_gradients, sampled, own, variables)
    as_stepped = _as_stepped(training, optimizer, sampled, grads, variables, found)
    names = list(sampled)
    epsilons = [float(ml_dtypes.finfo(_dtype(v)).eps) for v, _ in sampled.values()]  # type: ignore[no-untyped-call]

    def on_host(values: dict[str, Any]) -> bool:
        gradient = _from_tapes.pop(sampler, None) if of_tape else values.get("used")
        if sampler.all_reduces:  # The averaged gradient is equal on all nodes.
            gradient = values.get("own")
        if sampler.wants(Values.TABLES):  # first, since the verdict on the data waits for it
            with sampler.reading(Values.TABLES):
                sampler.saw_tables([_table(values, name, *tables[name]) for name in tables])
        if names and gradient is not None and sampler.wants(Values.STEP):
            with sampler.reading(Values.STEP):
                rows = gradient, values["used"], values["before"], values["after"]
                probe = Probe(names, epsilons, *(row.astype(np.float64) for row in rows))
                sampler.stepped(as_stepped(probe, values))
        return False

    def after_update() -> None:
        if sampled:
            found["after"] = _when_needed(_sample, sampled, read)
        _call_if(
            due, sampler, on_host, found, _read_on_host(training, optimizer) if sampled else ()
        )

    return after_update


def _read_on_host(training: VariablesTraining, optimizer: Any) -> list[Any]:
    """Return the variables that subscribers may read when they get the sample of a step."""
    tried = _tried(training, optimizer)
    state = [] if tried is None else version_of(tried).state(tried)
    looks_for_edits = training.sampler.chooses_method and training.model.traits.has_local_steps
    return [*state, *(training.named.values() if looks_for_edits else ())]


def _when_needed(compute: Callable[..., Any], *arguments: Any) -> Any:
    """Return a tensor for ``_call``; in a graph a function, so that only some steps compute it."""
    return functools.partial(compute, *arguments) if framework().tracing() else compute(*arguments)


def _sample_if(due: Any, sampled: Sampled, variables: Sequence[Any]) -> Any:
    """Return a sample of the variables as they are now; in a graph zeros, unless it is ``due``."""
    if isinstance(due, bool):
        return _sample(sampled, variables)
    tf = import_module("tensorflow")
    take = _not_inlined(functools.partial(_sample, sampled, variables))
    shape = len(sampled), len(next(iter(sampled.values()))[1])
    return tf.cond(due, take, lambda: tf.zeros(shape, _sample_dtype(sampled)))


def _not_inlined(trace: Callable[[], Any]) -> Any:
    return import_module("gossip_hvd.tensorflow.graphs").not_inlined(trace)


def _tried(training: VariablesTraining, optimizer: Any) -> Any:
    """Return the inner optimizer whose history ``lr_correction`` measures; None if there is none.

    Only one rank of a node would run the trials, so a class of the user's, which may communicate,
    gets none. A step of a fixed length does not depend on the size of earlier gradients.
    """
    known = responses_of(optimizer, training.model) if training.model.traits.corrects_lr else []
    if len(known) != 1 or known[0].is_linear or known[0].has_fixed_length:
        return None
    (inner,) = stepping_optimizers(optimizer)
    accumulates = getattr(inner, "gradient_accumulation_steps", None)
    return inner if is_stock(inner) and not accumulates else None


def _as_stepped(
    training: VariablesTraining,
    optimizer: Any,
    sampled: Sampled,
    grads: Sequence[Any],
    variables: Sequence[Any],
    found: dict[str, Any],
) -> Callable[[Probe, dict[str, Any]], Probe]:
    """Return what completes a probe by what happens inside the optimizer: unscaling and clipping.

    The tensors that it needs are added to ``found``, and it is given their values.
    """
    known = responses_of(optimizer, training.model)
    if not (known and sampled):
        return lambda probe, _: probe
    inner, key = stepping_optimizers(optimizer), framework().key
    owners = {key(v): i for i, one in enumerate(inner) for v in version_of(one).trained(one)}
    responses = [known[owners.get(key(variable), 0)] for variable, _ in sampled.values()]
    sizes = [*_sizes(sampled)]
    static_scale = getattr(optimizer, "loss_scale_factor", None) or 1
    if (dynamic_scale := getattr(optimizer, "dynamic_scale", None)) is not None:
        found["loss scale"] = ops.convert_to_tensor(dynamic_scale) + 0  # before the update
    is_tried = _tried(training, optimizer) is not None
    if len(inner) == 1 and (known[0].is_linear or is_tried) and clipping_limit(inner[0]):
        places = {key(variable): place for place, variable in enumerate(variables)}
        own_places = [places.get(key(variable), -1) for variable, _ in sampled.values()]
        found["squares"] = functools.partial(_squared_norms, [*grads, None])
    clipper = weakref.ref(inner[0])

    def complete(probe: Probe, values: dict[str, Any]) -> Probe:
        scale = static_scale * float(values.get("loss scale", 1))
        assert probe.gradient is not None
        assert probe.used is not None
        probe.gradient, probe.used = probe.gradient / scale, probe.used / scale
        if "squares" in values and np.isfinite(squares := values["squares"] / scale**2).all():
            probe.used *= clipping_factors(clipper(), squares[own_places], squares.sum())[:, None]
        probe.sizes, probe.responses = sizes, responses
        if is_tried:
            tried = [variable for variable, _ in sampled.values()]
            probe.trial = SampledOptimizer(clipper(), tried, functools.partial(_sample, sampled))
            probe.trial_has_stepped = True
        return probe

    return complete


def _squared_norms(grads: Sequence[Any]) -> Any:
    """Return a vector with that of each gradient; zero for a missing one."""
    backend, zero = _backend(), np.zeros(1, np.float32)
    values = (zero if g is None else g.values if _is_sliced(g) else g for g in grads)
    wide = (ops.cast(ops.convert_to_tensor(one), "float32") for one in values)
    return backend.stack([backend.sum(one * one) for one in wide])


def _weigh_if(due: Any, training: VariablesTraining) -> None:
    """Give the sampler a sample of all weights, in those steps in which they want one."""
    sampler, weights_now = training.sampler, functools.partial(_weights_now, weakref.ref(training))
    sampler.read_weights = weights_now

    def on_host(_: dict[str, Any]) -> bool:
        if sampler.wants(Values.WEIGHTS) and not sampler.is_out_of_data:
            with sampler.reading(Values.WEIGHTS):
                sampler.weighed(weights_now())
        return False

    # The sample is taken eagerly. In the graph it would take a dozen operations for each variable,
    # which TensorFlow would have to trace and optimize before the first step.
    _call_if(due, sampler, on_host, {}, reads=training.named.values())


def _weights(training: VariablesTraining) -> tuple[list[str], Any]:
    """The names and a sample of all variables but the scales of float8, which are a rank's own."""
    sampled = {
        name: (variable, places_in(math.prod(shape)))
        for name, shape in _shapes(training).items()
        if not getattr(variable := training.named[name], "overwrite_with_gradient", False)
    }
    if not (variables := [v for v, _ in sampled.values()]):
        return [], None
    if framework().name == "tensorflow" and all(map(_is_in_host_memory, variables)):
        by_numpy = [_row_by_numpy(*one) for one in sampled.values()]
        return [*sampled], np.array(by_numpy, _sample_dtype(sampled))
    backend = _backend()
    wide = (ops.cast(ops.convert_to_tensor(v), "float32") for v in variables)
    sums = backend.stack([backend.sum(one) / math.prod(one.shape) ** 0.5 for one in wide])
    sums = backend.reshape(ops.cast(sums, _sample_dtype(sampled)), [-1, 1])
    rows = backend.concatenate([_sample(sampled, variables), sums], 1)
    return [*sampled], ops.convert_to_numpy(rows)


def _is_in_host_memory(variable: Any) -> bool:
    return "CPU:" in backend_variable(variable).device


def _row_by_numpy(variable: Any, places: Any) -> Any:
    """Return a row of ``Sample``; TensorFlow's eager operations take several times as long."""
    flat = np.asarray(backend_variable(variable).value()).reshape(-1)
    with np.errstate(all="ignore"):
        total = flat.sum(dtype=np.float32)
        return np.append(flat[places].astype(np.float64), total / math.sqrt(flat.size))


def _weights_now(training: Callable[[], VariablesTraining | None]) -> Sample | None:
    names, values = _weights(alive) if (alive := training()) else ([], None)
    return Sample(names, np.asarray(values, np.float64)) if names else None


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


def _counter(training: VariablesTraining) -> Callable[[], None]:
    """What counts a reduction."""
    sampler, model = training.sampler, weakref.ref(training.model)

    def count() -> None:
        if (alive := model()) is not None:
            sampler.reduced(alive.engine.reductions)

    return count


def _shapes(training: VariablesTraining) -> dict[str, tuple[int, ...]]:
    """Of the real variables that are not empty, by name."""
    shapes = {n: tuple(v.shape) for n, v in training.named.items() if "float" in dtype_name(v)}
    return {name: shape for name, shape in shapes.items() if all(shape)}


def _is_read(sampler: StepSampler, values: Values) -> bool:
    """Whether these values are wanted now; a graph must be able to read them in any step."""
    return sampler.may_want(values) if framework().tracing() else sampler.wants(values)


def _sampled(training: VariablesTraining) -> Sampled:
    """What a probe samples in this step."""
    if not _is_read(training.sampler, Values.STEP):
        return {}
    places = places_of_step(_shapes(training))
    return {name: (training.named[name], at) for name, at in places.items()}


def _sizes(sampled: Sampled) -> tuple[int, ...]:
    return tuple(math.prod(variable.shape) for variable, _ in sampled.values())


def _leaves(optimizer: Any) -> tuple[list[Any], bool]:
    """The optimizers that have learning rates of their own, and whether a loss scaler is there."""
    if optimizer not in _inner:
        every = nested(optimizer)
        scaled = any(is_optimizer(one, "LossScaleOptimizer") for one in every)
        held = "_gossip_hvd_held_by" in vars(optimizer)
        held = held or getattr(optimizer, "_is_wrapped_by_loss_scale_optimizer", False)
        chosen = spread(stepping_optimizers(optimizer), hyperparameters.GROUPS)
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
    if not _is_read(training.sampler, Values.TABLES):
        return {}
    key, tables = framework().key, {}
    names = {key(variable): name for name, variable in training.named.items()}
    for averaged, variable, mine in zip(grads, variables, own, strict=False):
        is_averaged_away = training.sampler.chooses_method or _is_sliced(mine)
        gradient = mine if is_averaged_away and not _is_sliced(averaged) else averaged
        name, shape, sparse = names.get(key(variable)), tuple(variable.shape), _is_sliced(gradient)
        if not (name and is_table(shape) and "float" in dtype_name(variable)):
            continue
        # A graph would go over every large matrix in every step.
        if sparse or (_is_dense(gradient) and not framework().tracing()):
            rows = gradient.values if sparse else gradient
            squares = functools.partial(_squared_rows, rows)
            found[f"squares {name}"] = squares if framework().tracing() else squares()
            found.update({f"rows {name}": gradient.indices} if sparse else {})
            tables[name] = shape, sparse
    return tables


def _squared_rows(rows: Any) -> Any:
    wide = ops.cast(rows, "float32")
    return _backend().sum(wide * wide, 1)


def _table(values: dict[str, Any], name: str, shape: Sequence[int], sparse: bool) -> TableGradient:
    """Return a table's gradient from the values of the tensors that ``_tables`` has added."""
    squares = values[f"squares {name}"]
    rows = values[f"rows {name}"] if sparse else np.arange(len(squares))
    return TableGradient(name, shape, rows[squares != 0], squares[squares != 0], sparse)


def _sample_gradients(sampled: Sampled, grads: Sequence[Any], variables: Sequence[Any]) -> Any:
    key = framework().key
    given = {key(v): g for g, v in zip(grads, variables, strict=False) if _is_dense(g)}
    return _sample(sampled, [given.get(key(variable)) for variable, _ in sampled.values()])


def _sample(sampled: Sampled, tensors: Sequence[Any]) -> Any:
    """A row of values for each tensor; zeros for None."""
    backend, dtype, rows = _backend(), _sample_dtype(sampled), []
    for (_, places), tensor in zip(sampled.values(), tensors, strict=True):
        if tensor is None:
            rows.append(ops.convert_to_tensor(np.zeros(len(places), dtype)))
        else:
            flat = backend.reshape(ops.convert_to_tensor(tensor), [-1])
            rows.append(backend.take(flat, places))
    return backend.stack([ops.cast(row, dtype) for row in rows])


def _sample_dtype(sampled: Sampled) -> str:
    """Return a dtype that holds all values. Apple's GPUs lack float64, so the host widens them."""
    dtypes = {dtype_name(variable) for variable, _ in sampled.values()}
    return "float64" if dtypes & {"float64", "complex128"} else "float32"


@functools.cache
def _backend() -> Any:
    """The few operations of the backend that samples need, also without Keras 3."""
    if framework().name != "tensorflow":
        return ops
    tf = import_module("tensorflow")
    renamed = {"concatenate": tf.concat, "sum": tf.reduce_sum, "take": tf.gather}
    return SimpleNamespace(reshape=tf.reshape, stack=tf.stack, **renamed)


def _call(
    sampler: StepSampler, function: Callable[[dict[str, Any]], bool], tensors: dict[str, Any]
) -> Any:
    """Call a function with the values of tensors, now or whenever the graph comes here.

    A tensor may be given as a function, so that only the steps that need it compute it.
    """
    tensors = {name: one() if callable(one) else one for name, one in tensors.items()}
    names = list(tensors)
    if not framework().tracing():
        return function({name: ops.convert_to_numpy(tensor) for name, tensor in tensors.items()})

    def body(*arrays: Any) -> np.bool_:
        result = False
        with sampler.reading(*Values):
            result = function(dict(zip(names, arrays, strict=True)))
        return np.bool_(result)

    tf = import_module("tensorflow")
    with tf.device("/cpu:0"):
        result = tf.numpy_function(body, list(tensors.values()), tf.bool, stateful=True)
    return tf.ensure_shape(result, ())


def _call_if(
    due: Any,
    sampler: StepSampler,
    function: Callable[[dict[str, Any]], bool],
    tensors: dict[str, Any],
    reads: Iterable[Any] = (),
) -> None:
    """``_call`` if a result of ``_call`` is true, so that most steps leave the graph only once.

    The function may read the variables in ``reads``: the graph does not change them meanwhile.
    """
    if isinstance(due, bool):
        if due:
            _call(sampler, function, tensors)
        return
    tf = import_module("tensorflow")
    variables = [*map(backend_variable, reads)]

    def call() -> Any:
        uses = [tf.raw_ops.VariableShape(input=variable.handle) for variable in variables]
        with tf.control_dependencies(uses):
            return _call(sampler, function, tensors)

    done = tf.cond(due, _not_inlined(call), lambda: tf.constant(False))
    with tf.control_dependencies([done]):  # Later calls of Python wait for the branch.
        import_module("gossip_hvd.tensorflow.graphs").stateful_marker()


def _in_xla() -> bool:
    """Whether XLA compiles this update, which a program may do apart from its tape."""
    if not framework().tracing():
        return False
    return bool(import_module("gossip_hvd.tensorflow.host_calls").must_stay_in_graph())


def _dtype(variable: Any) -> Any:
    return getattr(ml_dtypes, name := dtype_name(variable), None) or np.dtype(name)


def _is_sliced(gradient: Any) -> bool:
    return hasattr(gradient, "dense_shape")  # TensorFlow's IndexedSlices


def _is_dense(gradient: Any) -> bool:
    return not (gradient is None or _is_sliced(gradient) or getattr(gradient, "is_sparse", False))
