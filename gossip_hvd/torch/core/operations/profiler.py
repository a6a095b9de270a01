"""Sends the ranges of ``gossip_hvd.profiling`` to ``torch.profiler``, or under Nsight to NVTX."""

from __future__ import annotations

import torch

from gossip_hvd.profiling import Profiler, is_under_nsight, use_profiler


def connect_profiler() -> None:
    """Let PyTorch receive the ranges; its builds for the CPU have no NVTX."""
    if is_under_nsight() and torch.version.cuda:
        use_profiler(Profiler(lambda: True, torch.cuda.nvtx.range))
    else:
        use_profiler(Profiler(torch._C._autograd._profiler_enabled, torch.profiler.record_function))
