"""Says what to add to a script that uses one node's replica, given what its ``fit`` has already."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gossip_hvd.tensorflow.keras.callbacks.replicas import GossipCallback

BY_HAND = "call hvd.average_variables(model.weights) on all ranks first"

AFTER_EPOCH = (
    "put keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: "
    "hvd.average_variables(model.weights)) first in the callbacks of all ranks"
)


def advice_during_fit(callbacks: Sequence[Any], *, always_validates: bool) -> str:
    """Return the remedy for a callback that saves or uses the model.

    Args:
        callbacks: those of the running ``fit``.
        always_validates: whether every epoch ends with a validation.
    """
    ours = next((one for one in callbacks if isinstance(one, GossipCallback)), None)
    if any(isinstance(getattr(one, "save_freq", None), int) for one in callbacks):
        return f"{BY_HAND}, in that batch's on_train_batch_end"
    if not always_validates:
        return AFTER_EPOCH
    if ours is None:
        return "give fit hvd.callbacks.GossipCallback(merge=1), which merges before each validation"
    if ours.merge != 1:
        return "pass merge=1 to your GossipCallback, so that it merges before each validation"
    return "leave out restore=True in your GossipCallback" if ours.restore else BY_HAND


def advice_after_fit(callbacks: Sequence[Any]) -> str:
    """Return the remedy outside ``fit``, given the callbacks of the model's last one."""
    if any(isinstance(one, GossipCallback) for one in callbacks):
        return BY_HAND
    return f"give fit hvd.callbacks.GossipCallback(), which merges at the end, or {BY_HAND}"
