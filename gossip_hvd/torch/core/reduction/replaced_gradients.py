"""Averages over all ranks the gradients that a script has replaced after an all-reduce.

A replaced gradient may have a part that only one rank has computed, as after gradient surgery, and
the ranks would then train apart. One that was computed from the mean is equal on all ranks, and is
not sent. A rank that replaces gradients in a step in which others do not waits for them, and the
watchdog names that.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from gossip_hvd.job.context import Session
from gossip_hvd.torch.core.operations.dtensors import is_dtensor
from gossip_hvd.torch.core.operations.precision import host_float64


def average_over_all_ranks(current: Session, key: str, parameters: Sequence[torch.Tensor]) -> None:
    """Replace each gradient that differs between the ranks with data by their mean; all call."""
    name = f"the gradients that the script has replaced ({key})"
    compute = current.operations.compute
    trained = [p for p in parameters if p.requires_grad and not is_dtensor(p)]
    if not trained:
        return
    on_device = torch.stack([_sum_and_norm(p).to(trained[0].device) for p in trained])
    marks = np.nan_to_num(host_float64(on_device).numpy())
    ((largest, negated_least),), _ = compute(
        "allreduce", name, [np.stack([marks, -marks])], op="max"
    )
    differing = [p for p, d in zip(trained, largest != -negated_least, strict=True) if d.any()]
    if not differing:
        return
    own = [np.ascontiguousarray(_dense_on_host(p).numpy()) for p in differing]
    (ranks, *sums), _ = compute("allreduce", f"{name}, summed", [np.ones(1), *own], op="sum")
    for parameter, total in zip(differing, sums, strict=True):
        mean = torch.from_numpy(total) / float(ranks[0])
        mean = torch.view_as_complex(mean) if parameter.is_complex() else mean
        mean, old = mean.reshape(parameter.shape).to(parameter), parameter.grad
        is_sparse = old is not None and old.is_sparse
        parameter.grad = mean.to_sparse(old.sparse_dim()) if is_sparse and old is not None else mean


def _sum_and_norm(parameter: torch.Tensor) -> torch.Tensor:
    if (gradient := parameter.grad) is None:
        return torch.zeros(2, device="cpu")
    values = _real(gradient.coalesce().values() if gradient.is_sparse else gradient)
    return torch.stack([values.sum(), torch.linalg.vector_norm(values)])


def _dense_on_host(parameter: torch.Tensor) -> torch.Tensor:
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    return _real(gradient.to_dense()).cpu()


def _real(tensor: torch.Tensor) -> torch.Tensor:
    """Return the values in float32 or float64, and complex ones as pairs."""
    tensor = tensor.detach()
    tensor = torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor
    return tensor.to(torch.promote_types(tensor.dtype, torch.float32))
