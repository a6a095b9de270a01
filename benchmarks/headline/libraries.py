"""Lets each entrant train a model, with the lines that its own manual asks for."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch.distributed as dist

from benchmarks.headline.entrants import ALONE, FP16, OURS, UNLIMITED, Setting
from benchmarks.race.ddp_hooks import data_parallel

RANK, SIZE = int(os.getenv("RANK", "0")), int(os.getenv("WORLD_SIZE", "1"))

HOOKS: dict[str, dict[str, Any]] = {
    UNLIMITED: {},
    FP16: {"hook": "fp16"},
    "powersgd": {"hook": "powersgd", "bucket_cap_mb": 1e4},  # Over Gloo it hangs with two buckets.
}


class Trainer(NamedTuple):
    """What the training loop calls; ``merge`` gives all hosts one model."""

    model: Any
    optimizer: Any
    merge: Callable[[], object] = lambda: None


def _data_parallel(stack: ExitStack, model: Any, **options: Any) -> Any:
    """Wrap a model that is equal on all hosts already, so that nothing is broadcast."""
    dist.init_process_group("gloo")
    stack.callback(dist.destroy_process_group)
    return data_parallel(model, forward_sync_buffers=False, **options)


def _alone(stack: ExitStack, model: Any, optimizer: Any, setting: Setting) -> Trainer:
    return Trainer(model, optimizer)


def _ddp(stack: ExitStack, model: Any, optimizer: Any, setting: Setting) -> Trainer:
    options = {**HOOKS[setting.entrant], **setting.options}
    return Trainer(_data_parallel(stack, model, **options), optimizer)


def _sparse(stack: ExitStack, model: Any, optimizer: Any, setting: Setting) -> Trainer:
    from gossip_hvd.torch import ddp

    model = _data_parallel(stack, model)
    gossip = ddp.attach(model, optimizer, recipe="sparse")
    stack.callback(ddp.shutdown)
    return Trainer(model, optimizer, gossip.average_parameters)


def _diloco(stack: ExitStack, model: Any, optimizer: Any, setting: Setting) -> Trainer:
    from benchmarks.race.diloco import diloco

    diloco(stack, RANK, SIZE, model, optimizer, **setting.options)
    return Trainer(model, optimizer)


def _hivemind(stack: ExitStack, model: Any, optimizer: Any, setting: Setting) -> Trainer:
    from benchmarks.headline.local_sgd import local_sgd

    local_sgd(stack, RANK, SIZE, model, optimizer, setting.period)
    return Trainer(model, optimizer)


LIBRARIES = {
    OURS: _sparse,
    ALONE: _alone,
    UNLIMITED: _ddp,
    FP16: _ddp,
    "powersgd": _ddp,
    "diloco": _diloco,
    "hivemind": _hivemind,
}
