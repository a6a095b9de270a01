"""Keeps a graph from scaling the loss by a constant while the optimizer's loss scale changes.

``scale_loss`` is the one method of a step that precedes the optimizer's build. Until then, that of
``LossScaleOptimizer`` uses the initial scale, and a graph would keep it. So the variable of the
scale is made when a graph first needs it, and the build takes it over.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import keras

from gossip_hvd.tensorflow.keras.backend import framework

SCALE, EARLY = "dynamic_scale", "_gossip_hvd_scale"
"""Keras's name of that variable, and the optimizer's attribute that has it until the build."""


def needs_second_trace(optimizer: Any) -> bool:
    """Return whether a step that is traced before this optimizer's build may be wrong after it."""
    return optimizer._original_class.scale_loss is not keras.optimizers.Optimizer.scale_loss


def early_scale(optimizer: Any, scope: Callable[[], AbstractContextManager[None]]) -> Any:
    """Return the scale's variable, made within ``scope``; None if ``scale_loss`` needs no help."""
    scaler = keras.optimizers.LossScaleOptimizer
    is_dynamic = optimizer._original_class.scale_loss is scaler.scale_loss
    if optimizer.built or not (is_dynamic and framework().tracing()):
        return None
    if EARLY not in vars(optimizer):  # An assignment would let Keras list it first, and twice.
        value = keras.initializers.Constant(optimizer.initial_scale)
        with scope(), keras.name_scope(optimizer.name):
            scale = keras.Variable(value, (), "float32", trainable=False, name=SCALE)
        vars(optimizer)[EARLY] = scale
    return vars(optimizer)[EARLY]


def take_early_scale(optimizer: Any, name: str | None) -> Any:
    """Give the optimizer the variable of this name and return it, if a graph has made it."""
    scale = vars(optimizer).pop(EARLY, None) if name == SCALE else None
    if scale is not None:
        optimizer._track_variable(scale)
    return scale
