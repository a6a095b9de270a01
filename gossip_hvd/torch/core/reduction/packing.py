"""Turns gradients into the tensors that the host library reduces, and the results back."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

import torch

from gossip_hvd.torch.core.operations.backend import countable, horovod, on_supported_device
from gossip_hvd.torch.core.operations.dtensors import local
from gossip_hvd.torch.core.reduction.flat import FlatGradients, are_many_and_small
from gossip_hvd.torch.core.reduction.gradients import Launched, Named
from gossip_hvd.torch.core.reduction.host_library import is_wider_than_fp16

NATIVE = {torch.float16, torch.float32, torch.float64}

Copy = tuple[torch.Tensor, Any, torch.Tensor]
"""A reduced tensor, the context of its compression, and the gradient that it is to replace."""


def flat_dtype(gradients: Sequence[torch.Tensor], *, halves: bool) -> torch.dtype | None:
    """Return the dtype in which these gradients travel as one tensor; None if they do not."""
    first, are_several = gradients[0], len(gradients) > 1
    if halves and are_several and is_wider_than_fp16(first) and not first.is_complex():
        return torch.float16
    return first.dtype if are_many_and_small(gradients) else None


class Packing:
    """Applies the script's compression, and the casts that the host library needs.

    Args:
        compression: Horovod's argument.
        sharded: whether some gradients may be DTensors.
    """

    def __init__(self, compression: Any, *, sharded: bool) -> None:
        self._compression, self._sharded = compression, sharded

    def pack(
        self, member: Named, gradient: torch.Tensor, *, halves: bool
    ) -> tuple[torch.Tensor, Any]:
        """Return what is reduced in place for a gradient, and its context; ``halves`` is fp16."""
        if gradient.is_sparse:
            return gradient, None
        if self._sharded:
            gradient = local(gradient)
        tensor = as_real(gradient)
        if tensor.dtype not in NATIVE:
            sums_bfloat16 = getattr(horovod, "sums_bfloat16", None)  # Horovod itself does not.
            tensor = tensor if sums_bfloat16 and sums_bfloat16(tensor) else tensor.float()
        compressed, context = self._compression.compress(tensor)
        if halves and is_wider_than_fp16(gradient):
            compressed = compressed.half()  # ``unpack`` copies it back.
        compressed = countable(on_supported_device(compressed), "the gradient of", member[0])
        return compressed.contiguous(), context

    def unpack(self, copies: Sequence[Copy]) -> None:
        """Decompress each reduced tensor into its gradient."""
        for tensor, context, target in copies:
            result = self._compression.decompress(tensor, context)
            if result.data_ptr() != target.data_ptr():
                target.copy_(result)

    def unflatten(self, launched: Launched, flat: FlatGradients, skipped: Container[int]) -> None:
        """Put the result of a flat tensor into ``grad``, except for parameters with these ids."""
        tensor, context = launched.prepared[0]
        if tensor is not flat.values:
            self.unpack([(tensor, context, as_real(flat.values))])
        parameters = [p for _, p in launched.members]
        flat.copy_to([p.grad for p in parameters], [id(p) not in skipped for p in parameters])


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view with a pair of values for each complex one."""
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
