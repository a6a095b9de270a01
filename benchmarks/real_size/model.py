"""A PyTorch model with the weights of ResNet-50, whose passes sleep as the host of a GPU does."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn

from benchmarks.real_size.shapes import FORWARD, NOISE, NOISE_SCALE, resnet_50


class _Block(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, model: SleepingResNet, *weights: Any) -> torch.Tensor:
        ctx.model, ctx.shapes = model, [weight.shape for weight in weights]
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return *gradients, None, *ctx.model.gradients_of_block(ctx.shapes)


class SleepingResNet(nn.Module):
    """Its weights are equal on all ranks, and its gradients are noise.

    Args:
        seconds: that forward and backward sleep together.
        seed: of the gradients, such as the rank.
        width: of the first convolution.
    """

    def __init__(self, seconds: float, seed: int, width: int = 64) -> None:
        super().__init__()
        common = torch.Generator().manual_seed(0)
        self.blocks = nn.ModuleList(
            nn.ParameterList(0.02 * torch.randn(shape, generator=common) for shape in block)
            for block in resnet_50(width)
        )
        self.seconds, self._random = seconds, torch.Generator().manual_seed(1 + seed)
        self._noise = NOISE_SCALE * torch.randn(NOISE, generator=self._random)

    def forward(self) -> torch.Tensor:
        """Sleep, and return a loss."""
        time.sleep(FORWARD * self.seconds)
        x: Any = torch.zeros(1, requires_grad=True)
        for block in self.blocks:
            x = _Block.apply(x, self, *block.parameters())  # type: ignore[no-untyped-call]
        return torch.sum(x)

    def gradients_of_block(self, shapes: list[torch.Size]) -> list[torch.Tensor]:
        """Sleep for one block's part of backward, and return new gradients."""
        time.sleep((1 - FORWARD) * self.seconds / len(self.blocks))
        room = NOISE - max(shape.numel() for shape in shapes)
        noise = self._noise[int(torch.randint(room, (), generator=self._random)) :]
        return [noise[: shape.numel()].view(shape).clone() for shape in shapes]
