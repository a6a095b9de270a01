"""What differs between Keras 3 and Keras 2; ``steps`` has the differences within a step.

Keras 2 is the package ``keras`` up to TensorFlow 2.15, and ``tf_keras`` beside Keras 3 after that.
One process may use both, so the version is that of a model or optimizer: ``version_of``.
Keras 2 has two families of optimizers, the new ones and ``optimizers.legacy``.
"""

from __future__ import annotations

import functools
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import keras
import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE
from gossip_hvd.minimum_versions import release

RELEASE = release(keras.__version__)
"""Major and minor version of the package ``keras``."""

CLIPS_EACH_PASS = RELEASE < (3, 5)
"""Whether an optimizer that accumulates clips every gradient, and not their mean."""

BUFFERS = {MOMENTUM: ("momentums", "_momentums"), VARIANCE: ("_velocities",)}
"""The attributes in which Keras's optimizers keep the buffers of a slot."""

LEGACY_BUFFERS = {MOMENTUM: ("m", "momentum"), VARIANCE: ("v", "rms")}
"""The names that legacy optimizers have for these buffers."""

MULTI: tuple[type, ...] = tuple(
    kind for name, kind in vars(keras.optimizers).items() if name == "MultiOptimizer"
)
"""Keras's optimizer of several optimizers; older versions of Keras have none."""


class Keras3:
    """Models and optimizers of Keras 3.

    Attributes:
        keras: the package.
        major: its major version.
        accumulates: whether its optimizers accumulate gradients themselves.
        compile_wraps_scaler: whether ``compile`` puts its loss scaling around our optimizer.
        checks_file_ending: whether ``ModelCheckpoint`` does so when it is made.
        stable_state_names: whether an optimizer's variables keep their names when it is loaded.
        h5_loses_variables: whether an optimizer from an .h5 file lacks its variables.
        saved_models: whether ``load_model`` reads a SavedModel, without the optimizer's state.
        fixed_variables: whether an optimizer refuses variables that it was not built for.
        tensorflow_only: whether it needs TensorFlow 2 in eager mode.
    """

    major = 3
    accumulates = compile_wraps_scaler = checks_file_ending = True
    stable_state_names = h5_loses_variables = fixed_variables = True
    saved_models = tensorflow_only = False

    def __init__(self, package: Any) -> None:
        self.keras = package

    def optimizers(self, name: str) -> tuple[type, ...]:
        """The optimizer classes of this name; none if this version has no such optimizer."""
        return (kind,) if (kind := getattr(self.keras.optimizers, name, None)) else ()

    def built(self, optimizer: Any) -> bool:
        """Whether the optimizer has made its state for some variables."""
        return bool(optimizer.built)

    def build(self, optimizer: Any, variables: Sequence[Any]) -> None:
        """Make the optimizer's state, as its first step would."""
        with self.keras.name_scope(optimizer.name, caller=optimizer):
            optimizer.build(variables)

    def trained(self, optimizer: Any) -> list[Any]:
        """The variables for which the optimizer was built."""
        return list(optimizer._trainable_variables)

    def state(self, optimizer: Any) -> list[Any]:
        """The optimizer's own variables, with its learning rate and loss scale."""
        return list(optimizer.variables)

    def buffers(self, optimizer: Any, slot: str, variables: Sequence[Any]) -> Sequence[Any]:
        """The momentum or variance of each trained variable, or None; may be empty."""
        return next((held for n in BUFFERS[slot] if (held := getattr(optimizer, n, None))), [])

    def slots(self, optimizer: Any) -> list[tuple[Any, Any]]:
        """Pairs of a trained variable and an entry for it in a list of the optimizer."""
        trained = self.trained(optimizer)
        lists = (one for one in vars(optimizer).values() if isinstance(one, list))
        fitting = (one for one in lists if len(one) == len(trained))
        return [pair for one in fitting for pair in zip(trained, one, strict=True)]

    def rate(self, optimizer: Any) -> Any:
        """The learning rate of the next step, as a tensor; None if the optimizer has none."""
        rate = getattr(optimizer, "learning_rate", None)
        return None if rate is None else ops.convert_to_tensor(rate)

    def with_multiplied_rate(self, optimizer: Any, factor: Any) -> dict[str, Any]:
        """Return the attributes with which its next update has so many times the learning rate."""
        rate = self.rate(optimizer)
        return {"_learning_rate": rate * ops.cast(factor, rate.dtype)}

    def matched_state(self, optimizer: Any, variables: Sequence[Any]) -> list[Any]:
        """``state`` in an order that is equal on all ranks, given the trained variables."""
        return self.state(optimizer)

    def rename(self, optimizer: Any, name: str) -> None:
        """Give the optimizer another name."""
        optimizer.name = name

    def variable(self, values: Any, dtype: str, name: str) -> Any:
        """A new variable."""
        return self.keras.Variable(values, dtype=dtype, name=name)

    def apply(self, optimizer: Any, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        """Take a step."""
        optimizer.apply(gradients, variables)

    def monitor_op(self, monitor: str, mode: str) -> Any:
        """What compares two values of a metric; None if the callback asks the model's metrics."""
        return None

    def steps_per_execution(self, model: Any) -> int:
        """The number of batches that one call of the training function runs."""
        steps = model._steps_per_execution if self.major == 2 else model.steps_per_execution
        return 1 if steps is None else int(steps)

    def begin_with_epoch(self, model: Any, epoch: int) -> None:
        """Tell a ``fit`` that is beginning its first epoch, as ``BackupAndRestore`` does.

        Raises:
            ConfigError: in Keras 3.0, whose ``fit`` cannot be told.
        """
        if self.major == 3 and RELEASE < (3, 1):
            raise ConfigError(
                f"GossipCheckpoint cannot resume with Keras {keras.__version__}, whose fit does "
                "not let a callback set the first epoch: install Keras 3.1 or newer."
            )
        model._initial_epoch = epoch


class Keras2(Keras3):
    """Models and optimizers of Keras 2; the methods are described in ``Keras3``."""

    major = 2
    accumulates = compile_wraps_scaler = checks_file_ending = False
    stable_state_names = h5_loses_variables = fixed_variables = False
    saved_models = tensorflow_only = True

    def __init__(self, package: Any) -> None:
        super().__init__(package)
        self._tf = import_module("tensorflow")
        self._trained: weakref.WeakKeyDictionary[Any, dict[str, Any]] = weakref.WeakKeyDictionary()
        self._multiplied_rates: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def optimizers(self, name: str) -> tuple[type, ...]:  # noqa: D102
        places = self.keras.optimizers, self.keras.optimizers.legacy, self.keras.mixed_precision
        return tuple(getattr(place, name) for place in places if hasattr(place, name))

    def built(self, optimizer: Any) -> bool:  # noqa: D102
        return bool(self.trained(optimizer))

    def build(self, optimizer: Any, variables: Sequence[Any]) -> None:  # noqa: D102
        inner = unscaled(optimizer)
        with self._tf.init_scope():
            if self._is_legacy(inner):
                inner._create_all_weights(variables)
            elif not getattr(inner, "_built", False):
                with self._tf.name_scope(inner.name or "optimizer"):
                    inner.build(variables)
        self.note_built(inner, variables)

    def note_built(self, optimizer: Any, var_list: Iterable[Any]) -> None:
        """Remember the variables of an optimizer; it keeps only their keys itself."""
        keys = getattr(optimizer, "_index_dict", None)
        known = self._trained.setdefault(optimizer, {})
        for variable in var_list:
            if keys is None or optimizer._var_key(variable) in keys:
                known.setdefault(getattr(variable, "_unique_id", variable.name), variable)

    def trained(self, optimizer: Any) -> list[Any]:  # noqa: D102
        return list(self._trained.get(unscaled(optimizer), {}).values())

    def state(self, optimizer: Any) -> list[Any]:  # noqa: D102
        inner = unscaled(optimizer)
        if self._is_legacy(inner):
            inner._create_hypers()
            more = [value for _, value in sorted(inner._hyper.items())]
        else:
            more = [getattr(inner, "_learning_rate", None)]
        if inner is not optimizer and optimizer.dynamic:
            more += [optimizer._loss_scale.current_loss_scale, optimizer.dynamic_counter]
        more += vars(optimizer).get("_gossip_hvd_sums", {}).values()
        listed = inner.variables() if callable(inner.variables) else inner.variables
        return [*listed, *(v for v in more if isinstance(v, self._tf.Variable))]

    def buffers(  # noqa: D102
        self, optimizer: Any, slot: str, variables: Sequence[Any]
    ) -> Sequence[Any]:
        if self._is_legacy(optimizer):
            names = [n for n in LEGACY_BUFFERS[slot] if n in optimizer.get_slot_names()]
            return [optimizer.get_slot(v, names[0]) for v in variables] if names else []
        held = super().buffers(optimizer, slot, variables)
        return held and [held[optimizer._index_dict[optimizer._var_key(v)]] for v in variables]

    def slots(self, optimizer: Any) -> list[tuple[Any, Any]]:  # noqa: D102
        if not self._is_legacy(inner := unscaled(optimizer)):
            return super().slots(inner)
        held = ((v, inner._slots.get(v._unique_id, {})) for v in self.trained(inner))
        return [(variable, slot) for variable, by_name in held for slot in by_name.values()]

    def rate(self, optimizer: Any) -> Any:  # noqa: D102
        inner = unscaled(optimizer)
        if isinstance(inner, self.keras.optimizers.legacy.Nadam):  # Its decay is the momentum's.
            return inner._get_hyper("learning_rate", self._tf.float32)
        if self._is_legacy(inner):
            return inner._decayed_lr(self._tf.float32) if "learning_rate" in inner._hyper else None
        # With a schedule, ``learning_rate`` is that of the last step.
        if (rate := getattr(inner, "_learning_rate", None)) is None:
            return None
        return self._tf.convert_to_tensor(rate(inner.iterations) if callable(rate) else rate)

    def with_multiplied_rate(self, optimizer: Any, factor: Any) -> dict[str, Any]:  # noqa: D102
        if self._is_legacy(optimizer):
            optimizer._create_hypers()
            rate = optimizer._get_hyper("learning_rate")
            rate = rate(optimizer.iterations) if callable(rate) else rate
            rate = self._tf.cast(rate, factor.dtype) * factor
            return {"_hyper": {**optimizer._hyper, "learning_rate": rate}}
        if not optimizer.jit_compile:
            changed = super().with_multiplied_rate(optimizer, factor)
        else:  # Its compiled update is traced once, and would keep the first step's tensor.
            if optimizer not in self._multiplied_rates:
                self._multiplied_rates[optimizer] = self.variable(0, "float32", "corrected_rate")
            changed = {"_learning_rate": self._multiplied_rates[optimizer]}
            changed["_learning_rate"].assign(
                self._tf.cast(self.rate(optimizer), "float32") * factor
            )
        optimizer._compute_current_learning_rate()  # Logs read a schedule's value from there.
        return changed

    def matched_state(self, optimizer: Any, variables: Sequence[Any]) -> list[Any]:
        """A legacy optimizer lists its slots as they were made, which a checkpoint does early."""
        slots = getattr(unscaled(optimizer), "_slots", {})
        places = {
            id(slot): (name, place)
            for place, variable in enumerate(variables)
            for name, slot in slots.get(getattr(variable, "_unique_id", None), {}).items()
        }
        return sorted(self.state(optimizer), key=lambda v: places.get(id(v), ("", 0)))

    def rename(self, optimizer: Any, name: str) -> None:  # noqa: D102
        inner = unscaled(optimizer)
        setattr(inner, "_name" if self._is_legacy(inner) else "name", name)

    def variable(self, values: Any, dtype: str, name: str) -> Any:  # noqa: D102
        with self._tf.init_scope():
            return self._tf.Variable(self._tf.cast(values, dtype), name=name, trainable=False)

    def apply(  # noqa: D102
        self, optimizer: Any, gradients: Sequence[Any], variables: Sequence[Any]
    ) -> None:
        optimizer.apply_gradients(list(zip(gradients, variables, strict=True)))

    def monitor_op(self, monitor: str, mode: str) -> Any:  # noqa: D102
        return self.keras.callbacks.ModelCheckpoint("", monitor, mode=mode).monitor_op

    def build_model(self, model: Any, batch: Any) -> None:
        """Make a model's variables by tracing it, given the specification of a batch."""
        inputs = self.keras.utils.unpack_x_y_sample_weight(batch)[0]
        self._tf.function(lambda x: model(x, training=True)).get_concrete_function(inputs)

    def _is_legacy(self, optimizer: Any) -> bool:
        return isinstance(optimizer, self.keras.optimizers.legacy.Optimizer)


@functools.cache
def _version(package: str) -> Keras3:
    kind = Keras3 if package == "keras" and RELEASE >= (3, 0) else Keras2
    return kind(import_module(package))


def in_use() -> list[Keras3]:
    """The version of the package ``keras``, then that of ``tf_keras`` if it has been imported."""
    return [_version(name) for name in ("keras", "tf_keras") if name in sys.modules]


def version_of(thing: Any) -> Keras3:
    """The Keras of a model, layer or optimizer; for anything else, the package ``keras``."""
    packages = {kind.__module__.partition(".")[0] for kind in type(thing).__mro__}
    return _version("tf_keras" if "tf_keras" in packages else "keras")


def for_each_version(action: Callable[[Keras3], None]) -> None:
    """Call ``action`` for the package ``keras`` now, and for ``tf_keras`` once it is imported."""
    action(_version("keras"))
    if keras.backend.backend() == "tensorflow":  # TensorFlow needs wrapt too.
        when_imported = import_module("wrapt").register_post_import_hook
        when_imported(lambda _: action(_version("tf_keras")), "tf_keras")


def is_optimizer(thing: Any, name: str = "Optimizer") -> bool:
    """Whether it is an optimizer of the class that has this name in its Keras."""
    return isinstance(thing, version_of(thing).optimizers(name))


def is_stock(optimizer: Any) -> bool:
    """Whether the optimizer's class is one of Keras's own."""
    return type(optimizer).__module__.startswith(("keras.", "tf_keras."))


def unscaled(optimizer: Any) -> Any:
    """The optimizer inside a ``LossScaleOptimizer``; any other one itself."""
    return getattr(optimizer, "inner_optimizer", optimizer)


def _tensorflows_ops() -> Any:
    """The functions of ``keras.ops`` that the adapter calls, for a process without Keras 3."""
    tf = import_module("tensorflow")
    return SimpleNamespace(
        abs=tf.abs,
        all=tf.reduce_all,
        cast=tf.cast,
        cond=tf.cond,
        convert_to_numpy=lambda x: np.array(x.numpy() if hasattr(x, "numpy") else x),
        convert_to_tensor=tf.convert_to_tensor,
        isfinite=tf.math.is_finite,
        zeros_like=tf.zeros_like,
    )


def _keras_ops() -> Any:
    """``keras.ops``, whose newer versions cannot make an array of NumPy 1 from a variable."""
    if release(np.__version__) >= (2, 0):
        return keras.ops

    def convert_to_numpy(x: Any) -> Any:
        return keras.ops.convert_to_numpy(x.value if isinstance(x, keras.Variable) else x)

    return SimpleNamespace(**{**vars(keras.ops), "convert_to_numpy": convert_to_numpy})


ops: Any = _keras_ops() if RELEASE >= (3, 0) else _tensorflows_ops()
"""Operations on tensors of the backend."""
