"""Keeps a graph from scaling the loss by a constant while the optimizer's loss scale changes.

``scale_loss`` is the one method of a step that precedes the optimizer's build. Until then, that of
``LossScaleOptimizer`` uses the initial scale. Keras relies on ``tf.function`` to trace the step
again, which it does only if that same function has made the optimizer's variables.
"""

from __future__ import annotations

from typing import Any

import keras

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.tensorflow.keras.backend import framework

TOPIC = "constant loss scale"
CONSTANT_SCALE = (
    "a tf.function has traced optimizer.scale_loss before the optimizer was built, and is not "
    "traced again. So it keeps the initial loss scale, and the gradients are wrong once that scale "
    "changes. Call optimizer.build(model.trainable_variables) first."
)


def _warn(model: Model) -> None:
    messages.warn(f"{TOPIC}: {model.number}", CONSTANT_SCALE, where="job")


def needs_second_trace(optimizer: Any) -> bool:
    """Return whether a step that is traced before this optimizer's build may be wrong after it."""
    return optimizer._original_class.scale_loss is not keras.optimizers.Optimizer.scale_loss


def note_scaled_loss(optimizer: Any) -> None:
    """Arrange for a warning if the last trace of ``scale_loss`` has found no scale to read."""
    is_dynamic = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    if not (is_dynamic and framework().tracing() and hasattr(optimizer, "gossip")):
        return
    due = optimizer._gossip_adapter.model.at_next_reduction
    if optimizer.built:
        due.pop(TOPIC, None)
    else:
        due[TOPIC] = _warn
