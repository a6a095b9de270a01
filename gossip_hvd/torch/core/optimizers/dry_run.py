"""Finds out whether an optimizer keeps what gossip does to the weights, by a dry run on a toy.

Most optimizers add their step to the weights that they find. Some write the weights from a copy of
their own (master weights), or pull them towards one (schedule-free), and so undo every round. A
running job cannot tell this from nodes whose data pull them apart. So new optimizers of the same
class and options train one small matrix with fixed gradients: once undisturbed, and once with the
matrix moved after some steps, as a round would move it. The two runs must stay apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import torch
from torch.optim import Optimizer

from gossip_hvd.torch.core.optimizers.sandbox import Toy, step_with, twin_of, unnoticed

SHAPE = (8, 8)
LOOKS, STEPS = 4, 8
"""How often the two runs are compared, and the steps before each look."""

GONE, FADING = 0.15, 0.97
"""A move is undone if less of it is left: in the end, or from each look to the next."""

NEAR = 0.1
"""A copy differs from the weights by less than this part of their norm after one step."""


def copies_to_mix(optimizer: Optimizer, toy: Toy) -> tuple[str, ...] | None:
    """The keys of the optimizer's state that must move with the weights; None if none would help.

    The optimizer itself is only read. Whatever its class raises on the toy is passed on.
    """
    with unnoticed(toy.device):
        plain, copies = _run(optimizer, toy, None)
        for moved in ((), copies):
            other, _ = _run(optimizer, toy, moved)
            left = [float((a - b).norm()) for a, b in zip(plain, other, strict=True)]
            if left[-1] < GONE * left[0]:
                continue
            if not all(b < FADING * a for a, b in pairwise(left)):
                return moved
            # Clipping and shrinking let a move fade too, but they remember no earlier weights.
            rejoined, _ = _run(optimizer, toy, None, rejoin=plain[0])
            if rejoined[-1].equal(plain[-1]):
                return ()
    return None


def _run(
    optimizer: Optimizer, toy: Toy, moved: Sequence[str] | None, rejoin: torch.Tensor | None = None
) -> tuple[list[torch.Tensor], tuple[str, ...]]:
    """Train the toy; unless ``moved`` is None, move it once, together with these keys of the state.

    With ``rejoin`` it starts elsewhere, and gets these weights at the time of the move.

    Returns:
        The weights at every look, and the keys of those copies of them that steps have changed.
    """
    generator = np.random.default_rng(0)

    def drawn() -> torch.Tensor:
        return torch.from_numpy(generator.standard_normal(SHAPE)).to(toy.dtype).to(toy.device)

    def train(steps: int) -> None:
        for _ in range(steps):
            step_with(twin, weights, drawn)
        if not weights.isfinite().all():
            raise ArithmeticError("the weights are not finite")

    # The zeros show even steps that are too small for 16 bits.
    weights = torch.nn.Parameter(drawn().triu() / (16 if rejoin is None else -16))
    twin = twin_of(optimizer, weights, dict(toy.switches))
    train(1)
    first = {key: copy.clone() for key, copy in _copies(twin, weights).items()}
    train(2 * STEPS)  # Some heed the weights in their first steps only.
    if moved is not None:
        for tensor in (weights, *(twin.state[weights][key].view(SHAPE) for key in moved)):
            tensor.lerp_(tensor.roll(1, 0), 0.5)
    if rejoin is not None:
        weights.copy_(rejoin)
    seen = [weights.clone()]
    for _ in range(LOOKS):
        train(STEPS)
        seen.append(weights.clone())
    # A copy that never changes, the starting point say, is equal on all nodes anyway.
    return seen, tuple(key for key in first if not first[key].equal(twin.state[weights][key]))


def _copies(twin: Optimizer, weights: torch.Tensor) -> dict[str, torch.Tensor]:
    return {
        key: value
        for key, value in twin.state.get(weights, {}).items()
        if isinstance(value, torch.Tensor)
        and value.numel() == weights.numel()
        and (value.to(weights).reshape(SHAPE) - weights).norm() < NEAR * weights.norm()
    }
