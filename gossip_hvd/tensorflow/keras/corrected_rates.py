"""Applies ``lr_correction`` to an optimizer of Keras: lr ← f · lr, while it updates the weights.

The optimizer's attributes stand for the corrected values only while its update runs or is traced.
Its own variables are not changed, so callbacks, logs and saved files have the user's values. Keras
multiplies the weight decay by the learning rate, so the decay is divided by f.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any

import numpy as np

from gossip_hvd.adapter.model import Model
from gossip_hvd.tensorflow.keras.backend import framework
from gossip_hvd.tensorflow.keras.step_responses import (
    clipping_limit,
    responses_of,
    stepping_optimizers,
)
from gossip_hvd.tensorflow.keras.versions import ops, version_of


def corrected_optimizers(optimizer: Any, model: Model) -> list[Any]:
    """Return those of its ``stepping_optimizers`` whose learning rate the option corrects."""
    if not (model.traits.corrects_lr and (responses := responses_of(optimizer, model))):
        return []
    pairs = list(zip(stepping_optimizers(optimizer), responses, strict=True))
    normalizing = [one for one, response in pairs if not response.is_linear]
    return normalizing or [one for one, _ in pairs if clipping_limit(one)]


def read_factor(model: Model) -> Any:
    """Return the factor as a tensor, which a graph reads anew in every step."""
    reference = weakref.ref(model)

    def read() -> np.float32:
        return np.float32(alive.engine.lr_factor if (alive := reference()) else 1)

    if not framework().tracing():
        return ops.convert_to_tensor(read())
    tf = import_module("tensorflow")
    if model.options.is_auto_method:  # Its gossip follows the update.
        starts = import_module("gossip_hvd.tensorflow.step_start")
        return tf.cast(starts.ask_at_start(model.key, read), tf.float32)
    with tf.device("/cpu:0"):
        return tf.ensure_shape(tf.numpy_function(read, [], tf.float32, stateful=True), ())


@contextmanager
def correcting(optimizer: Any, model: Model) -> Iterator[None]:
    """Within it, the optimizer's updates use the corrected learning rate."""
    corrected = corrected_optimizers(optimizer, model)
    with multiplied_rates(corrected, read_factor(model) if corrected else None):
        yield


@contextmanager
def multiplied_rates(optimizers: Sequence[Any], factor: Any) -> Iterator[None]:
    """Within it, these optimizers have ``factor`` times their rates, and the same weight decay."""
    with ExitStack() as undo:
        for optimizer in optimizers:
            own = vars(optimizer)  # Keras would track what an ordinary assignment gives it.
            changed = version_of(optimizer).with_multiplied_rate(optimizer, factor)
            decays = {name: one for name, one in own.items() if name.endswith("weight_decay")}
            changed |= {name: one / factor for name, one in decays.items() if _is_decay(one)}
            undo.callback(own.update, {name: own[name] for name in changed})
            own.update(changed)
        yield


def _is_decay(value: object) -> bool:
    """False for None, and for the names of variables that are excluded from the decay."""
    return isinstance(value, int | float) and not isinstance(value, bool) and value != 0
