"""Where PyTorch's optimizers keep their history: what some methods exchange, and their steps."""

from __future__ import annotations

import weakref

import torch

from gossip_hvd.methods.plan import MOMENTUM, VARIANCE

HISTORY = {MOMENTUM: ("momentum_buffer", "exp_avg"), VARIANCE: ("exp_avg_sq",)}
"""Where PyTorch's optimizers keep a payload slot's values."""


def history_of(
    optimizer: weakref.ref[torch.optim.Optimizer], slot: str, parameter: torch.Tensor
) -> torch.Tensor | None:
    """The optimizer's own buffer of a parameter, once there is one."""
    alive = optimizer()
    state = {} if alive is None else alive.state.get(parameter, {})
    return next((state[name] for name in HISTORY[slot] if state.get(name) is not None), None)


def steps_of(optimizer: torch.optim.Optimizer) -> int | None:
    """How many steps an optimizer has taken, by its state: 0 for unknown, None for none."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    counts = [int(state["step"]) for state in states if "step" in state]
    if counts:
        return max(counts) or None
    # SGD counts no steps, but has its momentum from the first on.
    return 0 if any(value is not None for state in states for value in state.values()) else None
