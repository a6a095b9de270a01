"""Says so if optimizers step while this library serves none: alone, or by Horovod itself."""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gossip_hvd import messages
from gossip_hvd.adapter.registry import running
from gossip_hvd.adapter.subsets import tell_of_horovods_own
from gossip_hvd.job import session
from gossip_hvd.job.backend import backend
from gossip_hvd.settings import PREFIX

ALLOWED = 2
"""Steps before the warning; a script may step once to make its optimizer's state."""

is_searching: ContextVar[bool] = ContextVar("is_searching", default=False)
"""Whether steps belong to a search that will be undone, so that they need not be attached."""

_hooks: list[Any] = []


def watch_for_unattached_steps() -> None:
    """Warn if optimizers step before any is attached or wrapped, and that may be a mistake."""
    if (_is_meant_to_meet() or "horovod.torch" in sys.modules) and not _hooks:
        steps = itertools.count(1)
        _hooks.append(register_optimizer_step_pre_hook(lambda one, *_: _stepping(one, steps)))


def stop_watching() -> None:
    """An optimizer has been attached or wrapped."""
    for hook in _hooks:
        hook.remove()
    backend().optimizer_wrapped()


def _is_meant_to_meet() -> bool:
    return bool(os.environ.get(f"{PREFIX}MEET", "").strip())


def _stepping(optimizer: torch.optim.Optimizer, steps: Iterator[int]) -> None:
    if hasattr(optimizer, "_allreduce_delay") and session.is_initialized():
        tell_of_horovods_own(optimizer, "gossip_hvd.torch")
    elif _is_meant_to_meet() and not (running() or is_searching.get()) and next(steps) == ALLOWED:
        messages.warn(
            "no job",
            f"{PREFIX}MEET is set, but this {type(optimizer).__name__} trains on this machine "
            "alone, because nothing has attached it to the job. In your own loop, call "
            "ddp.attach(model, optimizer) or wrap the optimizer. With Hugging Face, call "
            "attach(trainer) of gossip_hvd.torch.transformers. With Lightning, add its "
            "GossipCallback.",
        )
