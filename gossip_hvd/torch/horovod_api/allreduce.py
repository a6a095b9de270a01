"""``allreduce`` in all its forms: one tensor, a group or a sparse one; arguments as Horovod's.

    y = postscale · ⊕ᵢ (prescale · xᵢ)        with ⊕ the mean, sum, minimum, maximum or product

Gradients flow through ``allreduce``: its backward pass reduces the gradient in the same way.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any

import torch
from horovod.torch import Average, Compression
from horovod.torch.mpi_ops import handle_average_backwards_compatibility as reduction

from gossip_hvd.job import session
from gossip_hvd.torch.core.operations.handles import Pending, begin, start, synchronize
from gossip_hvd.torch.core.operations.own_operations import Call, OwnOperation
from gossip_hvd.torch.core.operations.process_sets import (
    ProcessSet,
    global_process_set,
    has_own_operations,
)

Tensors = Sequence[torch.Tensor]


def allreduce_async(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Pending:
    """Start an ``allreduce`` and return at once; the tensor stays as it is.

    Args:
        tensor: a dense tensor, of the same shape and dtype on all ranks; see ``allreduce``.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns a new tensor.

    Example:
        >>> handle = hvd.allreduce_async(torch.ones(2))
        >>> hvd.synchronize(handle)
        tensor([1., 1.])
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    return begin_allreduce([tensor], name, *how)


def allreduce_async_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Pending:
    """Start an ``allreduce`` that overwrites the tensor, and return at once.

    Args:
        tensor: a dense tensor, of the same shape and dtype on all ranks. Neither read nor change it
            before ``synchronize`` has returned.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns the tensor itself.

    Example:
        >>> total = torch.ones(2)
        >>> hvd.synchronize(hvd.allreduce_async_(total, op=hvd.Sum)) is total
        True
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    return begin_allreduce([tensor], name, *how, inplace=True)


def allreduce_(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Reduce a tensor over all ranks, in place; no gradient flows through it.

    Args:
        tensor: a dense tensor, of the same shape and dtype on all ranks; see ``allreduce``.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        The tensor itself, with the result in it.

    Example:
        >>> count = torch.tensor([3])
        >>> hvd.allreduce_(count, op=hvd.Sum)
        tensor([3])
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    handle = begin_allreduce([tensor], name, *how, inplace=True, awaited=True)
    result: torch.Tensor = synchronize(handle)
    return result


def allreduce(
    tensor: torch.Tensor,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Reduce a tensor over all ranks, into a new tensor; gradients flow through it.

    Args:
        tensor: a dense tensor of any shape, on any device, of any dtype except quantised ones and
            float8. Shape and dtype must be the same on all ranks.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        compression: how the values are sent, such as ``Compression.fp16``.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``; in scope
            ``world`` also ``Adasum``.
        prescale_factor: multiplies the tensor before the reduction.
        postscale_factor: multiplies the result.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A tensor of the same shape and dtype, on the same device.

    Raises:
        HorovodInternalError: on every rank, if the calls of the ranks do not fit together.
        NotImplementedError: for ``Adasum`` in scope ``node``.
        ValueError: for any other ``op``, or a tensor that cannot be sent.

    Example:
        >>> loss = torch.tensor([0.25, 0.75])
        >>> hvd.allreduce(loss, name="loss")
        tensor([0.2500, 0.7500])
    """
    compressed, context = compression.compress(tensor)
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    result = reduce_tensors(name, how, False, compressed)
    return compression.decompress(result, context)  # type: ignore[no-any-return]


def begin_allreduce(
    tensors: Sequence[torch.Tensor],
    name: str | None,
    op: Any,
    prescale: float,
    postscale: float,
    process_set: Any,
    *,
    grouped: bool = False,
    inplace: bool = False,
    awaited: bool = False,
) -> Pending:
    """Start the reduction of one tensor or of a group; ``Call`` describes the arguments."""
    current = session.current()
    current.collectives.warn_if_local("allreduce")
    details = {"op": op, "prescale": prescale, "postscale": postscale, "awaited": awaited}
    return start(current, Call("allreduce", tensors, name, process_set, grouped, inplace, details))


def reduce_tensors(name: str | None, how: Any, grouped: bool, *tensors: torch.Tensor) -> Any:
    """Reduce tensors and wait; autograd records it only if a gradient may be needed.

    Args:
        name: matches the calls of the ranks.
        how: reduction, factors before and after it, and process set.
        grouped: whether the result is a tuple.
        tensors: one, or those of a group.
    """
    if torch.is_grad_enabled() and any(map(attrgetter("requires_grad"), tensors)):
        return _Allreduce.apply(name, how, grouped, *tensors)  # type: ignore[no-untyped-call]
    return synchronize(begin_allreduce(tensors, name, *how, grouped=grouped, awaited=True))


class _Allreduce(torch.autograd.Function):
    """The reduction of one tensor or of a group; the backward pass reduces the gradients."""

    @staticmethod
    def forward(ctx: Any, name: str | None, how: Any, grouped: bool, *tensors: Any) -> Any:
        ctx.how, ctx.grouped = how, grouped
        return reduce_tensors(name, how, grouped, *tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        reduced = reduce_tensors(None, ctx.how, ctx.grouped, *gradients)
        return (None, None, None, *(reduced if ctx.grouped else (reduced,)))


def grouped_allreduce_async(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Pending:
    """Start a ``grouped_allreduce`` and return at once; the tensors stay as they are.

    Args:
        tensors: dense tensors, as many and of the same shapes and dtypes on all ranks.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns a tuple of new tensors.

    Example:
        >>> handle = hvd.grouped_allreduce_async([torch.ones(2), torch.zeros(1)])
        >>> hvd.synchronize(handle)
        (tensor([1., 1.]), tensor([0.]))
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    return begin_allreduce(tensors, name, *how, grouped=True)


def grouped_allreduce_async_(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Pending:
    """Start a ``grouped_allreduce`` that overwrites the tensors, and return at once.

    Args:
        tensors: dense tensors, as many and of the same shapes and dtypes on all ranks. Neither read
            nor change them before ``synchronize`` has returned.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A handle for ``poll`` and ``synchronize``, which returns a tuple of the tensors themselves.

    Example:
        >>> total = torch.ones(2)
        >>> (result,) = hvd.synchronize(hvd.grouped_allreduce_async_([total], op=hvd.Sum))
        >>> result is total
        True
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    return begin_allreduce(tensors, name, *how, grouped=True, inplace=True)


def grouped_allreduce_(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> tuple[torch.Tensor, ...]:
    """Reduce several tensors in place, as one operation; no gradient flows through it.

    Args:
        tensors: dense tensors, as many and of the same shapes and dtypes on all ranks.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        The tensors themselves, with the results in them.

    Example:
        >>> hvd.grouped_allreduce_([torch.tensor([3]), torch.tensor([0.5])], op=hvd.Sum)
        (tensor([3]), tensor([0.5000]))
    """
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    handle = begin_allreduce(tensors, name, *how, grouped=True, inplace=True, awaited=True)
    result: tuple[torch.Tensor, ...] = synchronize(handle)
    return result


def grouped_allreduce(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: Any = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[torch.Tensor]:
    """Reduce several tensors as one operation, into new tensors; gradients flow through it.

    Its errors are those of ``allreduce``.

    Args:
        tensors: dense tensors, as many and of the same shapes and dtypes on all ranks. Dtypes may
            differ within the group.
        average: Horovod's deprecated argument; use ``op``.
        name: matches the calls of the ranks; calls without a name match by their order.
        compression: how the values are sent, such as ``Compression.fp16``.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max`` or ``Product``.
        prescale_factor: multiplies the tensors before the reduction.
        postscale_factor: multiplies the results.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A list of tensors of the same shapes and dtypes, on the same devices.

    Example:
        >>> loss, correct = torch.tensor([0.5]), torch.tensor([7])
        >>> hvd.grouped_allreduce([loss, correct], op=hvd.Sum)
        [tensor([0.5000]), tensor([7])]
    """
    compressed, contexts = zip(*[compression.compress(t) for t in tensors], strict=True)
    how = reduction(op, average), prescale_factor, postscale_factor, process_set
    reduced = reduce_tensors(name, how, True, *compressed)
    return [compression.decompress(t, c) for t, c in zip(reduced, contexts, strict=True)]


def sparse_allreduce_async(
    tensor: torch.Tensor,
    name: str,
    op: Any,
    process_set: ProcessSet = global_process_set,
) -> Callable[[], torch.Tensor]:
    """Start the sum or mean of a sparse tensor over all ranks, and return at once.

    Indices and values of all ranks are gathered. The result is not coalesced, as with Horovod.

    Args:
        tensor: a sparse tensor (COO), of the same shape and dtype on all ranks; the number of its
            values may differ.
        name: matches the calls of the ranks.
        op: ``Sum`` or ``Average``.
        process_set: the ranks that take part; by default all ranks.

    Returns:
        A function that waits and returns the result, a sparse tensor of the same shape.

    Example:
        >>> gradient = torch.tensor([0.0, 2.0]).to_sparse()
        >>> wait = hvd.sparse_allreduce_async(gradient, "gradient", hvd.Sum)
        >>> wait().to_dense()
        tensor([0., 2.])
    """
    pair = {"indices": tensor._indices().transpose(0, 1).contiguous(), "values": tensor._values()}
    if session.current().scope == "node" and has_own_operations(process_set):
        # One operation: with on_node_loss="continue" a rank may be lost between two.
        handles = [begin("allgather", [*pair.values()], name, process_set, grouped=True)]
    else:
        handles = [begin("allgather", [t], f"{name}.{n}", process_set) for n, t in pair.items()]

    def wait() -> torch.Tensor:
        gathered = [synchronize(handle) for handle in handles]
        all_indices, all_values = gathered if len(gathered) > 1 else gathered[0]
        if op == Average:
            # The job may have lost ranks since the operation; its response has a row for each term.
            first = handles[0]
            response = first.handle.response if isinstance(first, OwnOperation) else None
            all_values = all_values / (len(response.rows) if response else process_set.size())
        if all_indices.dim() == 0 or all_values.dim() == 0:
            return torch.zeros_like(tensor)
        return torch.sparse_coo_tensor(
            all_indices.transpose(0, 1),
            all_values,
            tensor.size(),
            dtype=all_values.dtype,
            device=all_values.device,
            check_invariants=False,  # PyTorch warns if this is not set.
        )

    return wait
