"""Keeps the host library's all-reduce in fp16 within the range of that dtype."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

import torch

from gossip_hvd.adapter.fp16_range import leaves_fp16
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import horovod
from gossip_hvd.torch.core.reduction.gradients import Named
from gossip_hvd.torch.core.reduction.host_library import is_wider_than_fp16


def halved(members: Sequence[Named], sparse: Container[int]) -> list[Named]:
    """Return those whose gradients are rounded to fp16; ``sparse`` has the ids of some others."""
    return [
        (name, p)
        for name, p in members
        if p.requires_grad and is_wider_than_fp16(p) and p.numel() and id(p) not in sparse
    ]


def dividing_first(ranks: int) -> dict[str, Any]:
    """Return the arguments with which Horovod's mean divides before it sums, as DDP's does.

    Then no sum exceeds its largest term. Horovod's own order depends on its build and its flags.
    """
    return {"op": horovod.Sum, "prescale_factor": 1.0 / ranks, "postscale_factor": 1.0}


def range_flags(
    members: Sequence[Named], ranks: int, *, is_mean: bool, needs_exact: bool
) -> torch.Tensor:
    """Return whether each gradient must stay exact, and last whether any is not finite.

    A mean of so many ranks divides before it sums.
    """
    peaks = compat.peaks([p.grad for _, p in members])
    leaves = leaves_fp16(peaks, ranks, 1.0, divides_first=is_mean) | needs_exact
    return torch.cat([leaves, ~peaks.isfinite().all()[None]])
