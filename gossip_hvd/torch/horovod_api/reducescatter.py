"""``reducescatter`` in all its forms: each rank gets its rows of the reduction, as with Horovod.

Of n rows and p ranks the first n mod p ranks get one row more than the others. The backward pass
gathers the gradients and, for a sum, multiplies them by p, as Horovod's does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from horovod.torch import Average, Compression, Sum

from gossip_hvd.torch.core.operations.handles import Pending, begin, synchronize
from gossip_hvd.torch.core.operations.process_sets import ProcessSet, global_process_set
from gossip_hvd.torch.horovod_api.allgather import allgather, grouped_allgather

Tensors = Sequence[torch.Tensor]


def reducescatter_async(
    tensor: torch.Tensor,
    name: str | None = None,
    op: Any = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Pending:
    """Start a ``reducescatter`` and return at once.

    Args:
        tensor: a tensor of shape (rows, …), of the same shape and dtype on all ranks.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        process_set: the ranks that take part; by default all ranks.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns this rank's rows.

    Example:
        >>> handle = hvd.reducescatter_async(torch.ones(2), op=hvd.Sum)
        >>> hvd.synchronize(handle)
        tensor([1., 1.])
    """
    return _begin([tensor], name, (op, process_set, prescale_factor, postscale_factor), False)


def reducescatter(
    tensor: torch.Tensor,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Any = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> torch.Tensor:
    """Reduce a tensor over all ranks, and return this rank's rows; gradients flow through it.

    Args:
        tensor: a tensor of shape (rows, …), on any device, of any dtype except quantised ones and
            float8. Shape and dtype must be the same on all ranks. If the rows cannot be divided
            evenly, the first ranks get one row more.
        name: matches the calls of the ranks; calls without a name match by their order.
        compression: how the values are sent, such as ``Compression.fp16``.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        process_set: the ranks that take part; by default all ranks.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.

    Returns:
        A tensor of shape (rows of this rank, …), of the same dtype, on the same device.

    Raises:
        HorovodInternalError: on every rank, if the calls of the ranks do not fit together.
        NotImplementedError: for ``Adasum`` in scope ``node``.
        ValueError: for any other ``op``.

    Example:
        >>> gradient = torch.ones(4, 2)
        >>> hvd.reducescatter(gradient, op=hvd.Sum).shape  # with two ranks: [2, 2]
        torch.Size([4, 2])
    """
    compressed, context = compression.compress(tensor)
    how = (op, process_set, prescale_factor, postscale_factor)
    reduced = _Reducescatter.apply(name, how, False, compressed)  # type: ignore[no-untyped-call]
    return compression.decompress(reduced, context)  # type: ignore[no-any-return]


def grouped_reducescatter_async(
    tensors: Tensors,
    name: str | None = None,
    op: Any = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Pending:
    """Start a ``grouped_reducescatter`` and return at once.

    Args:
        tensors: tensors of shape (rows, …), as many and of the same shapes and dtypes on all ranks.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        process_set: the ranks that take part; by default all ranks.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns a tuple: this rank's rows of each.

    Example:
        >>> handle = hvd.grouped_reducescatter_async([torch.ones(2), torch.zeros(1)])
        >>> hvd.synchronize(handle)
        (tensor([1., 1.]), tensor([0.]))
    """
    return _begin(tensors, name, (op, process_set, prescale_factor, postscale_factor), True)


def grouped_reducescatter(
    tensors: Tensors,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Any = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[torch.Tensor]:
    """Reduce several tensors as one operation, and return this rank's rows of each.

    Gradients flow through it.

    Args:
        tensors: tensors of shape (rows, …), as many and of the same shapes and dtypes on all ranks.
        name: matches the calls of the ranks; calls without a name match by their order.
        compression: how the values are sent, such as ``Compression.fp16``.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        process_set: the ranks that take part; by default all ranks.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.

    Returns:
        A list of tensors of shape (rows of this rank, …), of the same dtypes.

    Example:
        >>> hvd.grouped_reducescatter([torch.ones(2), torch.zeros(1)])
        [tensor([1., 1.]), tensor([0.])]
    """
    compressed, contexts = zip(*[compression.compress(t) for t in tensors], strict=True)
    how = (op, process_set, prescale_factor, postscale_factor)
    reduced = _Reducescatter.apply(name, how, True, *compressed)  # type: ignore[no-untyped-call]
    return [compression.decompress(t, c) for t, c in zip(reduced, contexts, strict=True)]


def _begin(tensors: Tensors, name: str | None, how: tuple[Any, ...], grouped: bool) -> Pending:
    op, process_set, prescale, postscale = how
    factors = {"prescale": prescale, "postscale": postscale}
    return begin("reducescatter", tensors, name, process_set, grouped=grouped, op=op, **factors)


class _Reducescatter(torch.autograd.Function):
    """The reduction of one tensor or of a group; the backward pass gathers the gradients."""

    @staticmethod
    def forward(ctx: Any, name: str | None, how: Any, grouped: bool, *tensors: Any) -> Any:
        ctx.how, ctx.grouped = how, grouped
        return synchronize(_begin(tensors, name, how, grouped))

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        op, process_set, prescale, postscale = ctx.how
        factor = prescale * postscale * (process_set.size() if op == Sum else 1)
        scaled = [gradient * factor for gradient in gradients]
        if ctx.grouped:
            return (None, None, None, *grouped_allgather(scaled, process_set=process_set))
        return None, None, None, allgather(scaled[0], process_set=process_set)
