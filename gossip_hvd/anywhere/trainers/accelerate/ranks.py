"""Keeps Accelerate's rank numbers right in a job of ``launch`` that loses or gains nodes.

Accelerate reads them once. After the loss of rank 0 no rank would save, and means would still be
divided by the old number of ranks.
"""

from __future__ import annotations

import torch
from accelerate.state import AcceleratorState, PartialState


def follow_job_size() -> None:
    """Update Accelerate's ranks whenever a collective finds that the job's size has changed."""
    # Only the group of ``fault_tolerant.py`` can change its size.
    if (hooks := getattr(torch.distributed.group.WORLD, "resize_hooks", None)) is not None:
        hooks["accelerate"] = _update_ranks


def _update_ranks() -> None:
    for kind in (PartialState, AcceleratorState):
        if kind._shared_state:
            state = kind()
            state.num_processes = torch.distributed.get_world_size()
            state.process_index = torch.distributed.get_rank()
