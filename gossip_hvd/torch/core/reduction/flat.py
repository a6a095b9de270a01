"""Joins many small gradients into one tensor, since a reduction has work to do for each tensor."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any

import torch
from torch._utils import _flatten_dense_tensors, _unflatten_dense_tensors

from gossip_hvd.torch.core.operations import compat

FEWEST, SMALL = 3, 1 << 14
"""So many tensors are joined, if they have no more than so many elements on average."""


def are_many_and_small(gradients: Sequence[torch.Tensor]) -> bool:
    """Return whether two copies of these dense gradients cost less than to send each one."""
    return len(gradients) >= FEWEST and sum(map(torch.numel, gradients)) <= SMALL * len(gradients)


def flatten(gradients: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the values of dense tensors of one dtype and device, one after the other."""
    with torch.no_grad():
        flat: torch.Tensor = _flatten_dense_tensors(gradients)  # type: ignore[no-untyped-call]
    return flat


def copy_from_flat(flat: torch.Tensor, gradients: Sequence[Any], wanted: Sequence[bool]) -> None:
    """Undo ``flatten`` for those of the gradients that are wanted."""
    with torch.no_grad():
        parts = _unflatten_dense_tensors(flat, gradients)  # type: ignore[no-untyped-call]
        compat.copy_all([*compress(gradients, wanted)], [*compress(parts, wanted)])
