"""The Keras under test, which is that of ``tf.keras``, with the names of Keras 3 that tests use.

So the same tests run with Keras 2: on TensorFlow up to 2.15, and with ``TF_USE_LEGACY_KERAS=1``.
Keras itself is not changed, so the library cannot rely on these names.
"""

from __future__ import annotations

from importlib import import_module
from types import SimpleNamespace

import numpy as np
from which_keras import KERAS, KERAS_2

keras = import_module(KERAS)

MODEL = "h5" if KERAS_2 else "keras"
"""The ending of models that ``ModelCheckpoint`` saves; in Keras 2.13 it fails for ``.keras``."""


class Extended:
    """A module with more names."""

    def __init__(self, module, **more) -> None:
        vars(self).update({name: getattr(module, name) for name in dir(module)}, **more)


if KERAS_2:
    import tensorflow as tf

    class Optimizer(keras.optimizers.Optimizer):
        """A base for optimizers that are written as for Keras 3."""

        def __init__(self, learning_rate, name="own", **more) -> None:
            super().__init__(name, **more)
            self._learning_rate = self._build_learning_rate(learning_rate)

        def __init_subclass__(cls) -> None:
            def once(self, variables) -> None:  # Keras 2 calls it in every step.
                if not getattr(self, "_built", False):
                    build(self, variables)
                    self._built = True

            build, cls.build = cls.build, once

        def add_variable_from_reference(self, variable, name="copy", **more):
            return super().add_variable_from_reference(variable, name, **more)

        def _get_variable_index(self, variable) -> int:
            return self._index_dict[self._var_key(variable)]

        def _update_step(self, gradient, variable) -> None:
            self.update_step(gradient, variable, self.learning_rate)

        def get_config(self):
            return {**super().get_config(), "learning_rate": float(self.learning_rate)}

    keras = Extended(
        keras,
        Variable=tf.Variable,
        name_scope=tf.name_scope,
        backend=Extended(keras.backend, standardize_dtype=lambda dtype: dtype.name),
        config=SimpleNamespace(
            set_dtype_policy=keras.mixed_precision.set_global_policy,
            set_image_data_format=keras.backend.set_image_data_format,
        ),
        ops=SimpleNamespace(
            convert_to_numpy=np.array,
            convert_to_tensor=tf.convert_to_tensor,
            is_tensor=tf.is_tensor,
            ones=tf.ones,
            zeros=tf.zeros,
        ),
        optimizers=Extended(
            keras.optimizers, LossScaleOptimizer=keras.mixed_precision.LossScaleOptimizer
        ),
    )
else:
    Optimizer = keras.optimizers.Optimizer
    if np.__version__.startswith("1."):  # A new keras.ops cannot read a variable there.
        keras = Extended(keras, ops=import_module("gossip_hvd.tensorflow.keras.versions").ops)


def constrained(values, constraint):
    """A variable with a constraint."""
    if KERAS_2:
        return tf.Variable(values, constraint=constraint)
    variable = keras.Variable(values)
    variable.constraint = constraint
    return variable


def apply(optimizer, gradients, variables) -> None:
    """One step, by the method that programs for this version of Keras call."""
    if KERAS_2:
        optimizer.apply_gradients(zip(gradients, variables, strict=True))
    else:
        optimizer.apply(gradients, variables)
