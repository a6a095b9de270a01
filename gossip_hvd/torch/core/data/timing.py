"""Times a forward and a backward pass before training, for ``GOSSIP_HVD_SPEED=auto``."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

PASSES = 3
"""The fastest of so many passes counts; the first one allocates memory and chooses kernels."""

SHORT_PASSES, SHORT_SECONDS = 30, 0.2
"""Short passes are repeated up to so often within this time, as an interruption spoils several."""

SECONDS_ON_CPU = 1.0
"""No further pass begins after this time on the CPU, where the first pass is hardly slower."""


def seconds_of_pass(
    model: torch.nn.Module, make_batch: Callable[[], Any], loss_of: Callable[[Any], Any]
) -> float:
    """Return the seconds in which the model computes a batch's loss and its gradients.

    The passes use aliases of the trained parameters, and copies of the buffers. So no gradient is
    left, no hook of DDP or of gossip runs, and no running statistic or random state changes.

    Args:
        model: without a wrapper that communicates.
        make_batch: returns a batch on the model's device; it is not timed.
        loss_of: calls the model with a batch; it may return None.
    """
    step, seconds = _Pass(model, loss_of), []
    tensors = {
        n: p.detach().requires_grad_() for n, p in step.named_parameters() if p.requires_grad
    }
    tensors |= {name: buffer.clone() for name, buffer in step.named_buffers()}
    devices = {p.device for p in model.parameters()}
    with torch.random.fork_rng([one for one in devices if one.type == "cuda"]), torch.enable_grad():
        for _ in range(SHORT_PASSES):
            batch = make_batch()
            start = time.perf_counter()
            torch.func.functional_call(step, tensors, (batch,))
            for device in devices:
                if device.type not in ("cpu", "meta"):
                    getattr(torch, device.type).synchronize(*[device] * (device.type != "mps"))
            seconds.append(time.perf_counter() - start)
            if devices == {torch.device("cpu")} and sum(seconds) > SECONDS_ON_CPU:
                break
            if len(seconds) >= PASSES and sum(seconds) > SHORT_SECONDS:
                break
    return min(seconds)


class _Pass(torch.nn.Module):
    """Has the backward pass inside its ``forward``, since that may recompute activations."""

    def __init__(self, model: torch.nn.Module, loss_of: Callable[[Any], Any]) -> None:
        super().__init__()
        self.model, self._loss_of = model, loss_of

    def forward(self, batch: Any) -> None:
        if (loss := self._loss_of(batch)) is not None:
            loss.mean().backward()
