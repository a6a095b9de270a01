"""Compares a step with its prediction: how its gradients were scaled, and how its weights moved."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import torch

from gossip_hvd.buffer.mixing import Array

ALIKE = 0.02
"""Relative difference that rounding may cause, if gradients are multiplied after backward."""


class Scaling(NamedTuple):
    """Tells the number by which the program has multiplied all gradients, as in clipping.

    Attributes:
        before: the norms of some gradients, as backward has left them.
        now: their norms when the optimizer steps; a list, or a tensor on a GPU.
        loss_scale: the tensor by which a fused optimizer divides them itself; else None.
        eps: the relative rounding error of their dtype.
        usual: stands for the ratio of the norms if all were zero.
    """

    before: list[float]
    now: Any
    loss_scale: Any
    eps: float
    usual: float

    def factor(self) -> float | None:
        """Return that number, from norms on the host; None if there is none."""
        ratio = math.hypot(*self.now) / math.hypot(*self.before) if any(self.before) else self.usual
        return ratio / float(self.loss_scale or 1) if self._fits(ratio) else None

    def on_gpu(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return, without a wait, what ``with_numbers`` needs, and what ``factor`` would be.

        The factor is exactly 1 if it ``is_one``.
        """
        numbers = self.now
        if any(self.before):
            norm = torch.linalg.vector_norm(numbers, dtype=torch.float64)
            factor = norm / math.hypot(*self.before)
        else:
            factor = numbers.new_full((), self.usual)
        if self.loss_scale is not None:
            divisor = torch.as_tensor(self.loss_scale, dtype=numbers.dtype, device=numbers.device)
            numbers, factor = torch.cat([numbers, divisor.reshape(1)]), factor / divisor.reshape(())
        return numbers, factor.masked_fill(is_one(factor), 1.0)

    def with_numbers(self, numbers: Array) -> Scaling:
        """Return this for the host, from a copy of the first result of ``on_gpu``."""
        now = numbers.tolist()
        loss_scale = None if self.loss_scale is None else now.pop()
        return self._replace(now=now, loss_scale=loss_scale)

    def _fits(self, ratio: float) -> bool:
        """Whether all norms are ``ratio`` times what they were; one factor changes all or none."""
        pairs = list(zip(self.before, self.now, strict=True))
        if self.eps < 1e-6 and [a for a, b in pairs if 0 < a == b]:
            return all(a == b for a, b in pairs)
        rounding = min(ALIKE, max(1e-4, 16 * self.eps))
        floor = rounding * max(self.now)
        fitting = [abs(b - ratio * a) <= rounding * (b + floor) for a, b in pairs]
        return all(fitting)


def is_one(factor: Any) -> Any:
    """Return whether a number or a tensor is 1, but for the rounding of norms."""
    return abs(factor - 1) < 1e-6


def is_same_move(weights: Array, eps: float) -> bool:
    """Return whether a step is as predicted; the rows are the old, predicted and new weights."""
    before, expected, found = weights
    with np.errstate(invalid="ignore", over="ignore"):
        error = np.maximum(abs(found - expected) - eps * abs(before), 0)[found != expected]
        move = expected - before
        move = move[np.isfinite(move)]
        return bool(error @ error <= ALIKE**2 * (move @ move))
