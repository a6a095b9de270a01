"""What all callbacks share: a base class, and helpers."""

from __future__ import annotations

from typing import Any

import keras

from gossip_hvd.job.agreement import digest
from gossip_hvd.tensorflow.keras.steps import Keras2Step
from gossip_hvd.tensorflow.keras.train_function import forget_train_function
from gossip_hvd.tensorflow.keras.versions import is_optimizer, ops, version_of
from gossip_hvd.tensorflow.keras.xla import split_if_compiled
from gossip_hvd.tensorflow.variables import without_tables


class ForEveryKeras:
    """What ``tf_keras`` asks of a callback whose base class is from Keras 3."""

    def _implements_train_batch_hooks(self) -> bool:
        return True

    def _implements_test_batch_hooks(self) -> bool:
        return self._overrides("on_test_batch_begin", "on_test_batch_end")

    def _implements_predict_batch_hooks(self) -> bool:
        return self._overrides("on_predict_batch_begin", "on_predict_batch_end")

    def _overrides(self, *names: str) -> bool:
        base = keras.callbacks.Callback
        return any(getattr(type(self), name) is not getattr(base, name) for name in names)


class Callback(ForEveryKeras, keras.callbacks.Callback):  # type: ignore[misc]
    """A callback that Keras calls in the thread that trains, in order."""

    def set_model(self, model: Any) -> None:
        """Keras's ``set_model``, which comes before the training step is traced."""
        super().set_model(model)
        split_if_compiled(model)

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Do nothing; if no callback had this method, Keras would call it in another thread."""


def use_loaded_statistics(model: Any) -> None:
    """Let layers ``Normalization`` compute with variables that were just loaded.

    They compute with constants that they have made of their variables.
    """
    for layer in model._flatten_layers():
        if isinstance(layer, version_of(model).keras.layers.Normalization):
            layer.finalize_state()
            model.test_function = model.predict_function = None  # Graphs hold the old constants.
            if model.train_function is not None:
                forget_train_function(model, f"the layer {layer.name!r}")
                model.make_train_function()


def gossip_of(model: Any) -> Any:
    """The gossip of a model's optimizer; None where it is not distributed."""
    return getattr(model.optimizer, "gossip", None)


def hash_of_weights(model: Any) -> bytes:
    """A hash of all weights of a model."""
    return digest(ops.convert_to_numpy(w).tobytes() for w in without_tables(model.weights)).encode()


def optimizers_of(model: Any) -> dict[str, Any]:
    """All optimizers of a model, by attribute; one with its own ``compile`` may have several."""
    held = dict(vars(model))
    for name, value in vars(model).items():
        if isinstance(value, list | tuple | dict) and not name.startswith("_"):
            items = value.items() if isinstance(value, dict) else enumerate(value)
            held |= {f"{name}.{key}": one for key, one in items}
    others = {n: one for n, one in held.items() if is_optimizer(one) and one is not model.optimizer}
    return {"optimizer": model.optimizer, **others}


def built(model: Any) -> bool:
    """Build the optimizer, as its first step would; False if the model has no variables yet."""
    if model.built:
        build_for(model.trainable_variables, model.optimizer)
    return bool(model.built)


def build_for(variables: list[Any], optimizer: Any) -> None:
    """Make an optimizer's state for these variables, unless it has one."""
    version = version_of(optimizer)
    if not version.built(optimizer):
        version.build(optimizer, variables)
    if isinstance(optimizer, Keras2Step):
        optimizer.accumulators(version.trained(optimizer))
