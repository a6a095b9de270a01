"""``SyncBatchNorm``: batch norm with the statistics of all ranks, on CPU and GPU.

    μ = Σᵢ Σx / n        σ² = Σᵢ Σ(x − μ)² / n        over the n values of all ranks i

Sums are computed in float32 or float64 and in two passes, because with a large mean a single pass
loses the variance to rounding.
"""

from __future__ import annotations

from typing import Any

import torch
from horovod.torch import Sum
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm

from gossip_hvd.torch.core.operations.process_sets import (
    ProcessSet,
    global_process_set,
    node_process_set,
)
from gossip_hvd.torch.horovod_api.allreduce import allreduce_


class SyncBatchNorm(_BatchNorm):
    """Batch norm over the batches of all ranks, for inputs of shape (N, C, …).

    In training every rank of the process set must run the same forward and backward passes. N may
    differ between ranks.

    Args:
        num_features: the number of channels C.
        eps: added to the variance, so that it is never zero.
        momentum: the weight of a new batch in the running statistics; None for the mean of all
            batches.
        affine: whether to learn a weight and a bias for each channel.
        track_running_stats: whether to keep running statistics for evaluation.
        process_set: the ranks that share statistics; by default all ranks, as in Horovod. None
            stands for the ranks of this node, so that no layer waits for another node.

    Example:
        >>> layer = hvd.SyncBatchNorm(3)
        >>> layer(torch.randn(8, 3, 4, 4)).shape
        torch.Size([8, 3, 4, 4])
    """

    _spans_all_ranks = False
    _process_set: ProcessSet | None = None

    def __init__(
        self,
        num_features: int,
        eps: float = 1e-5,
        momentum: float | None = 0.1,
        affine: bool = True,
        track_running_stats: bool = True,
        *,
        process_set: ProcessSet | None = global_process_set,
    ) -> None:
        super().__init__(num_features, eps, momentum, affine, track_running_stats)
        # A copy or a pickle of the layer would hold a copy of the set of all ranks.
        self._spans_all_ranks = process_set is global_process_set
        self._process_set = None if self._spans_all_ranks else process_set

    def _check_input_dim(self, input: Tensor) -> None:
        if input.dim() < 2:
            raise ValueError(f"expected at least 2D input (got {input.dim()}D input)")

    def forward(self, input: Tensor) -> Tensor:
        """Normalise a batch of shape (N, C, …)."""
        self._check_input_dim(input)
        # In evaluation a rank may be alone: it uses running statistics, or those of its own batch.
        members = self._members() if self.training else None
        if members is None or (members.size() or 1) == 1:
            return super().forward(input)
        output, mean, variance, count = _Normalise.apply(  # type: ignore[no-untyped-call]
            input, self.weight, self.bias, self.eps, members
        )
        if self.track_running_stats:
            self._track(mean, variance, count)
        result: Tensor = output
        return result

    def _members(self) -> ProcessSet | None:
        if self._spans_all_ranks:
            return global_process_set
        return self._process_set or node_process_set()

    @torch.no_grad()
    def _track(self, mean: Tensor, variance: Tensor, count: Tensor) -> None:
        batches, means, variances = self.num_batches_tracked, self.running_mean, self.running_var
        assert batches is not None
        assert means is not None
        assert variances is not None
        batches.add_(1)
        momentum = 1.0 / float(batches) if self.momentum is None else self.momentum
        unbiased = variance * (count / (count - 1).clamp(min=1))
        means.lerp_(mean.to(means.dtype), momentum)
        variances.lerp_(unbiased.to(variances.dtype), momentum)


class _Normalise(torch.autograd.Function):
    """y = w (x − μ) / √(σ² + ε) + b, with μ and σ² over the batches of several ranks."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor | None, bias: Tensor | None, eps: float, members: Any
    ) -> Any:
        wide = torch.float64 if x.dtype == torch.float64 else torch.float32
        not_channels = [0, *range(2, x.dim())]
        values = x.to(wide)
        size = torch.full((1,), x.numel() / x.shape[1], dtype=wide, device=x.device)
        total = _sum(torch.cat([values.sum(not_channels), size]), members, "sum")
        count = total[-1]
        mean = total[:-1] / count
        centred = values - _per_channel(mean, x)
        variance = _sum(centred.square().sum(not_channels), members, "squares") / count
        scale = (variance + eps).rsqrt()
        normal = centred * _per_channel(scale, x)
        y = normal if weight is None else normal * _per_channel(weight.to(wide), x)
        if bias is not None:
            y = y + _per_channel(bias.to(wide), x)
        ctx.save_for_backward(x, weight, mean, scale, count)
        ctx.members, ctx.not_channels = members, not_channels
        ctx.mark_non_differentiable(mean, variance, count)
        return y.to(x.dtype), mean, variance, count

    @staticmethod
    def backward(ctx: Any, gradient: Tensor, *_: Any) -> Any:
        x, weight, mean, scale, count = ctx.saved_tensors
        wide, not_channels = mean.dtype, ctx.not_channels
        dy = gradient.to(wide)
        normal = (x.to(wide) - _per_channel(mean, x)) * _per_channel(scale, x)
        dy_sum, dy_dot = dy.sum(not_channels), (dy * normal).sum(not_channels)
        dx = None
        if ctx.needs_input_grad[0]:
            both = _sum(torch.cat([dy_sum, dy_dot]), ctx.members, "gradients")
            mean_sum, mean_dot = (both / count).chunk(2)
            factor = scale if weight is None else scale * weight.to(wide)
            centred = dy - _per_channel(mean_sum, x) - normal * _per_channel(mean_dot, x)
            dx = (centred * _per_channel(factor, x)).to(x.dtype)
        # Weight and bias get this rank's gradient; the optimizer averages it over ranks.
        learned = weight is not None
        return (
            dx,
            dy_dot.to(weight.dtype) if learned and ctx.needs_input_grad[1] else None,
            dy_sum.to(weight.dtype) if learned and ctx.needs_input_grad[2] else None,
            None,
            None,
        )


def _sum(values: Tensor, members: Any, what: str) -> Tensor:
    return allreduce_(values, name=f"sync_batch_norm.{what}", op=Sum, process_set=members)


def _per_channel(channels: Tensor, like: Tensor) -> Tensor:
    """One number for each channel, in a shape that broadcasts over (N, C, …)."""
    return channels.view(1, -1, *[1] * (like.dim() - 2))
