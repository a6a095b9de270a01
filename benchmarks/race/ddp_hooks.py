"""PyTorch's DistributedDataParallel with a hook that compresses gradients."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook


def data_parallel(
    model: torch.nn.Module, hook: str | None = None, rank: int = 4, **options: Any
) -> Any:
    """``hook`` is ``"fp16"``, or ``"powersgd"`` of that rank after the two steps that it needs."""
    made = torch.nn.parallel.DistributedDataParallel(model, init_sync=False, **options)
    if hook == "fp16":
        made.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2)
        made.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return made


def overlapping_powersgd(model: torch.nn.Module, rank: int, buckets: int) -> Any:
    """Return DDP with PowerSGD in about so many buckets, which travel during backward.

    The hook waits for its all-reduces in Gloo's threads, so two buckets in one process group
    deadlock. Here each bucket has a group of its own.
    """
    nbytes = sum(weights.nbytes for weights in model.parameters())
    made = data_parallel(model, broadcast_buffers=False, bucket_cap_mb=nbytes / buckets / 2**20)
    groups = [torch.distributed.new_group() for _ in range(buckets + 1)]

    def hook(state, bucket):  # type: ignore[no-untyped-def]  # DDP refuses postponed annotations.
        state.process_group = groups[bucket.index()]
        return powerSGD_hook.powerSGD_hook(state, bucket)

    made.register_comm_hook(powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2), hook)
    return made
