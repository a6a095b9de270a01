"""Stops a program under ``run`` at the first step of an optimizer that nothing has attached."""

from __future__ import annotations

import torch
from torch.utils.data import get_worker_info

from gossip_hvd.adapter.registry import running
from gossip_hvd.anywhere.rendezvous.run_folder import STATUS, current_run
from gossip_hvd.anywhere.supervisor.unattached import stop_unattached
from gossip_hvd.job import session
from gossip_hvd.torch.core.checks.unattached import is_searching


def before_step(optimizer: torch.optim.Optimizer) -> None:
    """Exit unless this step is no training; called until the process attaches an optimizer."""
    if is_searching.get():
        return
    if running() or get_worker_info() is not None or (folder := current_run()) is None:
        return
    if not session.is_initialized() and folder.read(STATUS) is not None:
        return  # This is a helper process of a program that trains with the others.
    # PyTorch makes the state of a sharded optimizer by a step with a learning rate of 0.
    if any(group.get("lr") != 0 for group in optimizer.param_groups):
        stop_unattached(type(optimizer).__name__)
