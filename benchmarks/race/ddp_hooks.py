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
