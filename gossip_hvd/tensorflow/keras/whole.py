"""Refuses a state with which a new node would train something else than the others."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.variables import trainings
from gossip_hvd.errors import ConfigError
from gossip_hvd.tensorflow.keras.versions import version_of


def require_whole(variables: Sequence[Any]) -> None:
    """Raise an error if a state lacks a part of what this job trains.

    Args:
        variables: all variables of the state.

    Raises:
        ConfigError: says what is missing.
    """
    trained = trainings(running())
    if not trained:
        raise ConfigError(
            "nothing is trained yet, so no node could join this job later: give the state a "
            "compiled model with a DistributedOptimizer, or KerasState(model, optimizer). With "
            "DistributedGradientTape nodes cannot join; without a state the others train on."
        )
    for training in trained:
        missing = [] if training.trains_only(variables) else ["the model's variables"]
        key, optimizer = training.framework.key, training.optimizer()
        held = set(map(key, variables))
        own = [] if optimizer is None else version_of(optimizer).state(optimizer)
        if not held.issuperset(map(key, own)):
            missing.append("the optimizer's variables")
        if missing:
            raise ConfigError(
                f"the elastic state lacks {' and '.join(missing)}, and a node that joins this job "
                "needs them: use KerasState(model, optimizer, …)."
            )
