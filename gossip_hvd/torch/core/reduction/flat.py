"""Joins gradients into one tensor, since a reduction and a cast have work to do for each tensor."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from itertools import compress
from typing import Any

import torch

from gossip_hvd.torch.core.operations import compat

FEWEST, SMALL = 3, 1 << 14
"""So many tensors are joined, if they have no more than so many elements on average."""


def are_many_and_small(gradients: Sequence[torch.Tensor]) -> bool:
    """Return whether two copies of these dense gradients cost less than to send each one."""
    return len(gradients) >= FEWEST and sum(map(torch.numel, gradients)) <= SMALL * len(gradients)


class FlatGradients:
    """One tensor with room for dense gradients of one dtype and device, one after the other.

    It is kept from step to step, since to make the view of a gradient takes longer than its copy.

    Args:
        gradients: examples.
        dtype: to which they are cast.

    Attributes:
        values: that tensor.
    """

    def __init__(self, gradients: Sequence[torch.Tensor], dtype: torch.dtype) -> None:
        self._shapes = [gradient.shape for gradient in gradients]
        sizes = [shape.numel() for shape in self._shapes]
        self.values = gradients[0].new_empty(sum(sizes), dtype=dtype)
        self._views = [*map(torch.Tensor.view, torch.split(self.values, sizes), self._shapes)]
        self._is_in_use = False  # An operation whose wait has raised may still write to it.

    def fits(self, gradients: Sequence[torch.Tensor], dtype: torch.dtype) -> bool:
        """Return whether it is free, and has been made for gradients like these."""
        values = self.values
        if self._is_in_use or values.dtype != dtype or values.device != gradients[0].device:
            return False
        return self._shapes == [gradient.shape for gradient in gradients]

    def copy_from(self, gradients: Sequence[torch.Tensor]) -> None:
        """Copy these gradients into ``values``."""
        self._is_in_use = True
        _copy(self._views, gradients)

    def copy_to(self, gradients: Sequence[Any], wanted: Sequence[bool]) -> None:
        """Copy ``values`` into those of the gradients that are wanted."""
        _copy([*compress(gradients, wanted)], [*compress(self._views, wanted)])
        self._is_in_use = False


def _copy(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    with torch.no_grad() if torch.is_grad_enabled() else nullcontext():
        compat.copy_all(targets, sources)
