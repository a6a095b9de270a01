"""``alltoall``: every rank sends some of its rows to each rank; arguments as Horovod's."""

from __future__ import annotations

from typing import Any

import torch

from gossip_hvd.torch.core.operations.handles import Pending, begin, synchronize
from gossip_hvd.torch.core.operations.process_sets import ProcessSet, global_process_set


def alltoall_async(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Pending:
    """Start an ``alltoall`` and return at once.

    Args:
        tensor: a tensor of shape (rows, …); ranks may differ in rows, not in the rest.
        splits: how many rows each rank gets, in the order of ranks: integers in a list or tensor.
            By default all ranks get equally many.
        name: matches the calls of the ranks; calls without a name match by their order.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns the received rows, and how many
        came from each rank.

    Example:
        >>> handle = hvd.alltoall_async(torch.arange(2))
        >>> rows, counts = hvd.synchronize(handle)
        >>> rows
        tensor([0, 1])
    """
    return begin("alltoall", [tensor], name, process_set, splits=splits)


def alltoall(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Send some rows to each rank and receive some from each; gradients flow through it.

    Args:
        tensor: a tensor of shape (rows, …), on any device, of any dtype except quantised ones and
            float8. Ranks may differ in rows, not in the rest.
        splits: how many rows each rank gets, in the order of ranks: integers in a list or tensor.
            By default all ranks get equally many.
        name: matches the calls of the ranks; calls without a name match by their order.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        The rows received from all ranks, of the same dtype, on the same device. With ``splits``
        a tuple of these rows and an integer tensor: how many came from each rank.

    Raises:
        HorovodInternalError: on every rank, if splits, shapes or dtypes do not fit together.

    Example:
        >>> rows, counts = hvd.alltoall(torch.arange(2 * hvd.size()), splits=[2] * hvd.size())
        >>> rows
        tensor([0, 1])
    """
    return _Alltoall.apply(tensor, splits, name, process_set)  # type: ignore[no-untyped-call]


class _Alltoall(torch.autograd.Function):
    """Exchanges rows; the backward pass sends each gradient back to the rank of its row."""

    @staticmethod
    def forward(
        ctx: Any, tensor: torch.Tensor, splits: Any, name: str | None, process_set: Any
    ) -> Any:
        output, received = synchronize(alltoall_async(tensor, splits, name, process_set))
        ctx.process_set, ctx.received = process_set, received
        if splits is None:
            return output
        ctx.mark_non_differentiable(received)
        return output, received

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor, *_: Any) -> Any:
        returned, _counts = alltoall(gradient, ctx.received, process_set=ctx.process_set)
        return returned, None, None, None
