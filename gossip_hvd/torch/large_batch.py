"""Crossover-SGD's recipe for very large batches: ``LARS``, and weight decay that follows the rate.

    local = trust · ‖w‖ / (‖g‖ + decay · ‖w‖ + ε)          for tensors of two or more dimensions
    local = 1, decay = 0                                    for biases and norms
    v ← μ v + local · γ (g + decay · w) ;   w ← w − v

| authors' code | here |
|---|---|
| 0.0025, 0.96, 5e-5, 1e-9 | the defaults of ``trust``, ``momentum``, ``weight_decay``, ``eps`` |
| lr(t) and wd(t), the same factor | ``DecayingWithRate(optimizer, warm_up_and_decay …)`` |

The norms are those of this node's weights and of its averaged gradient; LARS sends nothing. With
``recipe="auto"``, gossip overlaps with the backward pass.

Differs from the authors' code: if the weights or the gradient are all zero, local = 1. There it is
0, so that a tensor of zeros could never change.

References: You, Gitman, Ginsburg, "Large batch training of convolutional networks", 2017
(arXiv 1708.03888); Yeo et al., arXiv 2012.15198.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

__all__ = ["LARS", "DecayingWithRate"]


class LARS(torch.optim.Optimizer):
    """LARS: SGD with momentum that scales the learning rate of each weight tensor by its norms.

    The equations are at the top of this module. Reference: You, Gitman, Ginsburg, "Large batch
    training of convolutional networks", 2017 (arXiv 1708.03888).

    Args:
        params: parameters or parameter groups, as for every optimizer.
        lr: learning rate γ.
        momentum: μ. The buffer contains the learning rate, so a change of γ affects new gradients
            only.
        weight_decay: decay of tensors of two or more dimensions; others have none.
        trust: the trust coefficient.
        eps: added to the denominator, so that it is never zero.

    Raises:
        ValueError: for a negative value.

    Example:
        >>> from gossip_hvd.torch.large_batch import LARS
        >>> model = torch.nn.Linear(3, 2)
        >>> optimizer = LARS(model.parameters(), lr=8.0)
        >>> model(torch.ones(8, 3)).sum().backward()
        >>> optimizer.step()
    """

    def __init__(
        self,
        params: Any,
        lr: float,
        momentum: float = 0.96,
        weight_decay: float = 5e-5,
        trust: float = 0.0025,
        eps: float = 1e-9,
    ) -> None:
        given = {"lr": lr, "momentum": momentum, "weight_decay": weight_decay, "trust": trust}
        wrong = [name for name, value in given.items() if value < 0]
        if wrong:
            raise ValueError(f"LARS: {wrong[0]}={given[wrong[0]]}: expected 0 or more.")
        super().__init__(params, {**given, "eps": eps})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step; returns the loss of ``closure``, if there is one."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self._update(p, p.grad, group)
        return loss

    def _update(self, p: torch.Tensor, g: torch.Tensor, group: dict[str, Any]) -> None:
        local: torch.Tensor | float = 1.0
        if p.ndim > 1:
            decay = group["weight_decay"]
            w_norm, g_norm = p.norm(), g.norm()
            scaled = group["trust"] * w_norm / (g_norm + decay * w_norm + group["eps"])
            local = torch.where((w_norm > 0) & (g_norm > 0), scaled, torch.ones_like(scaled))
            g = g.add(p, alpha=decay)
        state = self.state[p]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(p)
        v = state["momentum_buffer"]
        v.mul_(group["momentum"]).add_(g * (local * group["lr"]))
        p.sub_(v)


class DecayingWithRate(LRScheduler):
    """A schedule that multiplies learning rate *and* weight decay by the same factor.

    Call its ``step`` after each step of the optimizer. Reference: Yeo et al., arXiv 2012.15198.

    Args:
        optimizer: an optimizer whose groups have ``weight_decay``.
        factor: maps the number of steps so far to the factor, for example
            ``lambda step: gossip_hvd.schedules.warm_up_and_decay(step, len(loader))``.
        last_epoch: the number of steps so far minus 1, to resume; −1 to start.

    Example:
        >>> from gossip_hvd.torch.large_batch import LARS, DecayingWithRate
        >>> optimizer = LARS([torch.ones(2, 2)], lr=8.0, weight_decay=0.5)
        >>> schedule = DecayingWithRate(optimizer, lambda step: 0.5 ** (step + 1))
        >>> optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"]
        (4.0, 0.25)
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        factor: Callable[[int], float],
        last_epoch: int = -1,
    ) -> None:
        self.factor = factor
        for group in optimizer.param_groups:
            group.setdefault("initial_weight_decay", group["weight_decay"])
        super().__init__(optimizer, last_epoch)

    def get_lr(self) -> list[float | torch.Tensor]:
        """Return the learning rates of this step, and set the weight decays."""
        factor = self.factor(self.last_epoch)
        for group in self.optimizer.param_groups:
            group["weight_decay"] = group["initial_weight_decay"] * factor
        return [base * factor for base in self.base_lrs]

    def state_dict(self) -> dict[str, Any]:
        """The state without ``factor``, which may be a lambda."""
        return {k: v for k, v in super().state_dict().items() if k != "factor"}
