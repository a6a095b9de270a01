"""Says so if a machine that should meet others trains alone, because no optimizer is attached."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gossip_hvd import messages
from gossip_hvd.adapter.registry import running
from gossip_hvd.job.backend import backend
from gossip_hvd.settings import PREFIX

ALLOWED = 2
"""Steps before the warning; a script may step once to make its optimizer's state."""

is_searching: ContextVar[bool] = ContextVar("is_searching", default=False)
"""Whether steps belong to a search that will be undone, so that they need not be attached."""

_hooks: list[Any] = []


def watch_for_unattached_steps() -> None:
    """With ``GOSSIP_HVD_MEET``, warn if optimizers step before any is attached or wrapped."""
    if os.environ.get(f"{PREFIX}MEET", "").strip() and not _hooks:
        steps = itertools.count(1)
        _hooks.append(register_optimizer_step_pre_hook(lambda one, *_: _stepping(one, steps)))


def stop_watching() -> None:
    """An optimizer has been attached or wrapped."""
    for hook in _hooks:
        hook.remove()
    backend().optimizer_wrapped()


def _stepping(optimizer: torch.optim.Optimizer, steps: Iterator[int]) -> None:
    if not (running() or is_searching.get()) and next(steps) == ALLOWED:
        messages.warn(
            "no job",
            f"{PREFIX}MEET is set, but this {type(optimizer).__name__} trains on this machine "
            "alone, because nothing has attached it to the job. In your own loop, call "
            "ddp.attach(model, optimizer) or wrap the optimizer. With Hugging Face, call "
            "attach(trainer) of gossip_hvd.torch.transformers. With Lightning, add its "
            "GossipCallback.",
        )
