"""What each baseline adds to the training program; ``gossip_hvd run`` needs nothing."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from benchmarks.headline.entrants import ALONE, AVERAGE, DILOCO, LEAD, POWERSGD, UNLIMITED
from benchmarks.race.ddp_hooks import data_parallel


class Parts(NamedTuple):
    """What a baseline gets: this host's place, model and optimizer, and a stack for its end."""

    host: int
    hosts: int
    model: Any
    optimizer: Any
    stack: ExitStack


class Baseline(NamedTuple):
    """What the program uses of a baseline.

    Attributes:
        model: computes the loss in training.
        weights: returns the values of the parameters that are evaluated; None for their own.
    """

    model: Any
    weights: Callable[[], list[torch.Tensor]] | None = None


def alone(parts: Parts) -> Baseline:
    """Let this host train by itself."""
    return Baseline(parts.model)


def with_lead(parts: Parts, part_of_lag: float = 0.9) -> Baseline:
    """Compute gradients at x + c Δ, where Δ is the last step, with the sparse recipe's c."""
    weights, steps = [*parts.model.parameters()], itertools.count(1)
    replica = [one.detach().clone() for one in weights]
    beta = parts.optimizer.defaults["betas"][0]

    def before_step(*_: Any) -> None:
        for weight, values in zip(weights, replica, strict=True):
            weight.data.copy_(values)

    def after_step(*_: Any) -> None:
        step = next(steps)
        lead = part_of_lag * max(0, beta / (1 - beta) - step * beta**step / (1 - beta**step))
        for i, weight in enumerate(weights):
            weight.data, replica[i] = replica[i].lerp_(weight.data, 1 + lead), weight.data

    parts.optimizer.register_step_pre_hook(before_step)
    parts.optimizer.register_step_post_hook(after_step)
    return Baseline(parts.model, lambda: replica)


def ddp(parts: Parts, **options: Any) -> Baseline:
    """Wrap the model, which is equal on all hosts already, so that nothing is broadcast."""
    dist.init_process_group("gloo", rank=parts.host, world_size=parts.hosts)
    parts.stack.callback(dist.destroy_process_group)
    how = {"forward_sync_buffers": False, "gradient_as_bucket_view": True}
    return Baseline(data_parallel(parts.model, **how, **options))


def powersgd(parts: Parts, rank: int) -> Baseline:
    """Compress from the first step on, although PyTorch asks for two steps in float32 first.

    It does so because DDP orders its bucket anew after the first step. So what the hook has kept
    of that step is dropped here. Over Gloo it hangs with two buckets, and so cannot overlap.
    """
    model, steps = ddp(parts, bucket_cap_mb=1e4).model, itertools.count(1)
    state = powerSGD_hook.PowerSGDState(None, rank)
    state.start_powerSGD_iter = 0
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def after_step(*_: Any) -> None:
        if next(steps) == 1:
            for kept in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
                kept.clear()

    parts.optimizer.register_step_post_hook(after_step)
    return Baseline(model)


def streaming_diloco(parts: Parts, **options: Any) -> Baseline:
    """Let the embeddings and the blocks, two fragments of about equal size, take turns."""
    from benchmarks.race.diloco import diloco

    body, modules = parts.model.transformer, torch.nn.ModuleList
    fragments = [modules([body.wte, body.wpe]), modules([body.h, body.ln_f])]
    diloco(parts.stack, parts.host, parts.hosts, fragments, parts.optimizer, **options)
    return Baseline(parts.model)


BASELINES: dict[str, Callable[..., Baseline]] = {
    ALONE: alone,
    AVERAGE: alone,
    LEAD: with_lead,
    UNLIMITED: ddp,
    POWERSGD: powersgd,
    DILOCO: streaming_diloco,
}
