"""Steps that are refused, since they would give wrong weights."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.advice import name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import Method
from gossip_hvd.torch.core.hooks.callers import objects_in
from gossip_hvd.torch.core.operations import compat

SCALED_STEP = compat.GradScaler.step.__code__


def refuse_nesting(method: Method, *, closure: bool) -> None:
    """Refuse a step inside backward, and backward inside a step that the method prepares."""
    if closure and "before_step" in method.hooks:
        raise ConfigError(
            f"method {method.name!r} prepares weights and gradients before the step, so "
            "step(closure) cannot compute gradients inside it: call backward() before step()."
        )
    if torch._C._current_graph_task_id() != -1:
        raise ConfigError(
            "optimizer.step() inside backward, from a hook say: gradients are averaged when "
            "backward is over. Call step() after backward()."
        )


def refuse_unknown(groups: Sequence[Mapping[str, Any]], known: set[int]) -> None:
    """Refuse a step that would train parameters which neither averaging nor gossip knows.

    Args:
        groups: of an optimizer that is about to step.
        known: ids of the parameters that are averaged and gossiped, by whatever optimizer.

    Raises:
        ConfigError: names the place of the first such parameter.
    """
    for g, group in enumerate(groups):
        if known.issuperset(map(id, group["params"])):
            continue
        for i, p in enumerate(group["params"]):
            if id(p) not in known:
                raise ConfigError(
                    f"parameter {i} of group {g}, {tuple(p.shape)}, came into param_groups after "
                    f"{name_of('DistributedOptimizer')}: its gradient is not averaged, its weights "
                    "are not gossiped. Use optimizer.add_param_group, or wrap a new optimizer."
                )


def refuse_abandoned(groups: Sequence[Mapping[str, Any]], trained: set[int]) -> None:
    """Refuse a step with a gradient of a parameter that no distributed optimizer trains.

    Args:
        groups: of an optimizer that another one has taken some parameters from.
        trained: ids of the parameters of all distributed optimizers.

    Raises:
        ConfigError: names the place of the first such parameter.
    """
    for g, group in enumerate(groups):
        for i, p in enumerate(group["params"]):
            if p.grad is not None and id(p) not in trained:
                raise ConfigError(
                    f"parameter {i} of group {g}, {tuple(p.shape)}: a later "
                    f"{name_of('DistributedOptimizer')} had taken it over, and is gone, so its "
                    "gradient is not averaged and its weights are not gossiped. Wrap a new "
                    "optimizer for all parameters."
                )


def refuse_late_changes(method: Method, before: Sequence[float], now: Sequence[float]) -> None:
    """Refuse a step that a loss scaler takes, or with another learning rate than in backward.

    A method that exchanges gradients has used them, and perhaps the learning rate, when backward
    ended. What the program changes since would give nodes other weights than the method's formula.

    Args:
        method: the whole schedule if there is one, so that no late phase begins with an error.
        before: the learning rates when backward ended; empty if there was no backward.
        now: the learning rates of the step.

    Raises:
        ConfigError: on all ranks that take this step.
    """
    if method.no_scaler and in_scaler():
        raise ConfigError(
            f"method {method.name!r} exchanges gradients when backward ends, and GradScaler has "
            "scaled them then: after an overflow nodes would mix gradients of different scales. "
            "Train in bfloat16, which needs no scaler, or use a method that exchanges weights."
        )
    if method.early_rate and before and list(before) != list(now):
        raise ConfigError(
            f"method {method.name!r} uses the learning rate when backward ends, and it has changed "
            "between backward and step: set it before backward."
        )


def loss_scale() -> float:
    """Return the scale of the loss scaler that has called this step; 1 without one."""
    return next((scaler.get_scale() or 1.0 for scaler in objects_in(SCALED_STEP)), 1.0)


def in_scaler() -> bool:
    """Whether a loss scaler that is enabled has called this step."""
    return any(scaler.is_enabled() for scaler in objects_in(SCALED_STEP)[:1])
