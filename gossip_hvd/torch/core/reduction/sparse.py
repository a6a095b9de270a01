"""Sparse gradients of a node: the rows of all its ranks, those of one index added up."""

from __future__ import annotations

from typing import Any

import torch

from gossip_hvd.collectives.counting import warn_before_gathering
from gossip_hvd.torch.core.operations.backend import countable, horovod, on_supported_device

DENSE = 1
"""The kind of a dense gradient; see ``kind_of``."""

FOR_HOROVOD = {torch.bfloat16: torch.float32}


def begin(
    gradient: torch.Tensor, name: str, process_set: Any, *, may_meet_join: bool
) -> tuple[Any, Any]:
    """Begin to gather the rows of every rank; returns the handles of indices and values.

    Args:
        gradient: sparse, in coordinates.
        name: matches ranks.
        process_set: the backend's.
        may_meet_join: see ``Reducers.may_meet_join``.
    """
    gradient = on_supported_device(gradient.coalesce())
    values = gradient.values()
    values = values.to(FOR_HOROVOD.get(values.dtype, values.dtype))
    indices = gradient.indices().t().contiguous()
    if may_meet_join:  # Only jobs with Horovod can import this module.
        from gossip_hvd.torch.core.operations import handles

        return (
            handles.begin("allgather", [indices], f"{name}.indices", process_set),
            handles.begin("allgather", [values], f"{name}.values", process_set),
        )
    larger = countable(max(indices, values, key=torch.numel), "the gradient of", name, rows=True)
    warn_before_gathering(f"the gradient of {name!r}", larger.numel(), len(process_set.ranks))
    return (
        horovod.allgather_async(indices, name=f"{name}.indices", process_set=process_set),
        horovod.allgather_async(values, name=f"{name}.values", process_set=process_set),
    )


def added(
    indices: torch.Tensor, values: torch.Tensor, divisor: int, parameter: torch.Tensor
) -> torch.Tensor:
    """The sum of what was gathered, divided, as a gradient of the parameter."""
    for part in (indices, values):
        countable(part, "the node's sparse gradient of shape", parameter.shape, rows=True)
    values = (values / divisor).to(parameter.dtype)
    rows = torch.sparse_coo_tensor(
        indices.t(), values, parameter.shape, device=parameter.device, check_invariants=False
    )
    return rows.coalesce()


def nothing(parameter: torch.Tensor, dims: int) -> torch.Tensor:
    """A gradient of zero: no rows.

    Args:
        parameter: whose gradient.
        dims: how many of its dimensions are sparse.
    """
    indices = torch.empty(dims, 0, dtype=torch.long, device=parameter.device)
    values = torch.empty(0, *parameter.shape[dims:], dtype=parameter.dtype, device=parameter.device)
    return torch.sparse_coo_tensor(
        indices, values, parameter.shape, device=parameter.device, check_invariants=False
    ).coalesce()


def kind_of(gradient: torch.Tensor | None) -> int:
    """0 for none, ``DENSE``, or ``DENSE`` and the number of sparse dimensions."""
    if gradient is None:
        return 0
    return DENSE + (gradient.sparse_dim() if gradient.is_sparse else 0)


def is_zero(gradient: torch.Tensor) -> bool:
    """Whether all its elements are zero."""
    values = gradient.coalesce().values() if gradient.is_sparse else gradient
    return not values.any()
