"""Warns if one optimizer updates the parts of a model in turn, since each update sends it all."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

from gossip_hvd.adapter.variables.training import VariablesTraining

_last_updated: weakref.WeakKeyDictionary[VariablesTraining, set[object]] = (
    weakref.WeakKeyDictionary()
)
"""The keys of the variables that had a gradient in each optimizer's last update."""


def check_update(
    training: VariablesTraining, gradients: Sequence[Any], variables: Sequence[Any]
) -> None:
    """Warn if this update and the last one have no variable in common; a trace counts as one."""
    if not (training.active and training.model.base_method.needs.exchanges):
        return
    pairs = zip(gradients, variables, strict=False)  # Keras reports lists of different lengths.
    updated = {training.framework.key(v) for gradient, v in pairs if gradient is not None}
    before, _last_updated[training] = _last_updated.get(training), updated
    if before and updated and before.isdisjoint(updated):
        training.checks.warn(
            "partial updates",
            f"one optimizer updates {len(before)} of its {len(training.named)} variables, and then "
            f"{len(updated)} of the others. Each apply_gradients exchanges all of them, so two "
            "calls in a step send the model twice. Pass all gradients to one call, or give each "
            "part its own hvd.DistributedOptimizer.",
        )
