"""Recognizes private training by Opacus, whose raw gradients must stay on their rank.

Opacus clips and adds noise in its own ``step``, writes the result to ``grad``, and then steps the
optimizer inside it. So a reduction waits for that step, and all samples are of noised gradients.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

ATTRIBUTES = frozenset({"grad_sample", "summed_grad"})
"""Opacus gives them to each parameter when it wraps the model and the optimizer."""

CAUSE = "Opacus trains it, and its mechanism needs the exact mean of the noised gradients"


def are_private(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether Opacus trains any of these parameters."""
    return not all(map(ATTRIBUTES.isdisjoint, map(vars, parameters)))
