"""Gives PyTorch's parameters to the check that machines end with one model."""

from __future__ import annotations

import functools
from collections.abc import Mapping

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gossip_hvd.adapter.checks.one_model import TrainedWeights, forget_merges, sampled
from gossip_hvd.torch.core.operations import dtensors


def weights_to_compare(parameters: Mapping[str, torch.Tensor]) -> TrainedWeights:
    """Return parameters that were just merged; a step of any optimizer ends their check."""
    _follow_all_optimizers()
    return TrainedWeights(parameters, _sample)


@functools.cache
def _follow_all_optimizers() -> None:
    """A program may adapt the merged model to each machine with an ordinary optimizer."""
    register_optimizer_step_pre_hook(lambda *_: forget_merges())


def _sample(parameter: torch.Tensor) -> bytes:
    flat = dtensors.local(parameter).detach().reshape(-1)
    values = flat[sampled(flat.numel())].clone(memory_format=torch.contiguous_format)
    return values.cpu().view(torch.uint8).numpy().tobytes()
