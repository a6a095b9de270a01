"""The merged weights of a validation, for callbacks that keep the model with the best score.

``GossipCallback(restore=True)`` has put the replicas back by the time that these callbacks run.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.tensorflow.variables import assign, without_tables

scored: weakref.WeakKeyDictionary[Any, list[Array]] = weakref.WeakKeyDictionary()
"""For each model, the weights that were validated in this epoch, if it has others by now."""


def values_of(variables: Sequence[Any]) -> list[Array]:
    """Copies of the variables' values."""
    return [np.array(v.numpy()) for v in variables]


@contextmanager
def with_scored_weights(callback: Any) -> Iterator[None]:
    """Let a callback's model have the validated weights meanwhile; no other rank takes part."""
    model = callback.model
    if model is None or model not in scored:
        yield
        return
    merged, weights = scored.pop(model), without_tables(model.weights)
    replica = values_of(weights)
    assign(weights, merged)
    model.optimizer.gossip.merged = True
    try:
        yield
    finally:
        model.optimizer.gossip.merged, scored[model] = False, merged
        # EarlyStopping of Keras 2 sets the best weights here, and they must stay.
        if all(a.tobytes() == b.tobytes() for a, b in zip(values_of(weights), merged, strict=True)):
            assign(weights, replica)
