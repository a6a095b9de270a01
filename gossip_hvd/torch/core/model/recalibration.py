"""``recalibrate_batch_norm``: measures the statistics of batch norm again, for merged weights."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import update_bn

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.torch.core.operations.precision import host_float64
from gossip_hvd.torch.core.operations.tensors import overwrite


@torch.no_grad()
def recalibrate_batch_norm(
    model: torch.nn.Module,
    loader: Iterable[Any],
    device: torch.device | str | int | None = None,
) -> None:
    """Measure the running statistics of batch norm again; all ranks must call this.

    Call it after ``average_parameters``. The statistics of a replica belong to the weights of this
    replica, so their mean does not fit the mean of the weights. The result is that of
    ``torch.optim.swa_utils.update_bn`` over the batches of all ranks, equal on all ranks.

    Args:
        model: the model, with equal weights on every rank.
        loader: batches of this rank's training data: input tensors, or tuples that begin with one.
            Ranks may have different numbers of batches, except with ``SyncBatchNorm``.
        device: the device to move the inputs to; by default they stay where they are.

    Raises:
        ConfigError: on every rank, if no rank has a batch.

    Example:
        >>> layer = torch.nn.BatchNorm1d(1)
        >>> hvd.recalibrate_batch_norm(layer, [torch.tensor([[1.0], [3.0]])])
        >>> layer.running_mean
        tensor([2.])
    """
    layers = [m for m in model.modules() if isinstance(m, _BatchNorm) and m.track_running_stats]
    if not layers:
        return
    update_bn(loader, model, device)  # type: ignore[arg-type]
    counts = host_float64(torch.stack([_count(layer) for layer in layers]))
    weighted = torch.cat([_statistics(layer) * n for layer, n in zip(layers, counts, strict=True)])
    total = torch.cat([counts, weighted])
    run_all_pending()
    flat, submit = [total.numpy()], session.current().operations.submit
    submit("allreduce", "gossip_hvd.recalibrate", flat, [total.shape], flat, op="sum").wait()
    batches, sums = total[: len(layers)], total[len(layers) :]
    if not batches.min():
        raise ConfigError(
            "recalibrate_batch_norm: no rank's loader has given a batch: give the training data, "
            "and a new iterator if the old one is exhausted."
        )
    widths = [2 * layer.num_features for layer in layers]
    parts = sums.split(widths)  # type: ignore[no-untyped-call]
    for layer, n, part in zip(layers, batches, parts, strict=True):
        mean, variance = (part / n).chunk(2)
        assert layer.running_mean is not None
        assert layer.running_var is not None
        overwrite(layer.running_mean, mean)
        overwrite(layer.running_var, variance)
        _count(layer).fill_(int(n))


def _count(layer: _BatchNorm) -> torch.Tensor:
    """The number of batches that a layer has measured."""
    assert layer.num_batches_tracked is not None
    return layer.num_batches_tracked


def _statistics(layer: _BatchNorm) -> torch.Tensor:
    """A layer's running mean and variance in one vector."""
    assert layer.running_mean is not None
    assert layer.running_var is not None
    return host_float64(torch.cat([layer.running_mean, layer.running_var]))
