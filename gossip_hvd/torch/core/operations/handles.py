"""Starts operations on tensors and waits for them: with Horovod, or with this library.

Every public operation starts here. Horovod carries it out if it knows the ranks and gives the right
result; see ``start``. Otherwise this library does.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.collectives import counting
from gossip_hvd.job import session
from gossip_hvd.job.context import Session
from gossip_hvd.job.horovod_cache import GATHERS
from gossip_hvd.torch.core.operations.backend import Pending as Pending
from gossip_hvd.torch.core.operations.backend import has_gpu_operations, watched
from gossip_hvd.torch.core.operations.horovod_operations import HorovodOperation
from gossip_hvd.torch.core.operations.own_operations import Call, OwnOperation
from gossip_hvd.torch.core.operations.process_sets import has_own_operations, horovod_set
from gossip_hvd.torch.core.operations.tensors import are_plain

NOT_SUMS = (horovod.Min, horovod.Max, horovod.Product)


def poll(handle: Any) -> bool:
    """Test whether an asynchronous operation is complete; never waits.

    Args:
        handle: what a function such as ``allreduce_async`` has returned.

    Returns:
        True if ``synchronize`` would return at once.

    Example:
        >>> handle = hvd.allreduce_async(torch.ones(2))
        >>> result = hvd.synchronize(handle)
        >>> hvd.poll(handle)
        True
    """
    return handle.poll() if isinstance(handle, Pending) else bool(horovod.poll(handle))


def synchronize(handle: Any) -> Any:
    """Wait for an asynchronous operation and return its result.

    Args:
        handle: what a function such as ``allreduce_async`` has returned.

    Returns:
        The result that this function describes: a tensor or a tuple. A second call with the same
        handle returns None.

    Raises:
        HorovodInternalError: on every rank, if the calls of the ranks do not fit together.

    Example:
        >>> handle = hvd.allreduce_async(torch.ones(2))
        >>> hvd.synchronize(handle)
        tensor([1., 1.])
    """
    if isinstance(handle, Pending):
        return handle.synchronize()
    current = session.current()
    facts = partial(current.waits_for, range(current.world.size), "synchronize", travels=True)
    return watched(handle, facts)


def begin(
    kind: str,
    tensors: Sequence[torch.Tensor],
    name: str | None,
    process_set: Any,
    *,
    grouped: bool = False,
    inplace: bool = False,
    prefer_own: bool = False,
    **details: Any,
) -> Pending:
    """Start an operation on tensors; ``Call`` describes most arguments.

    With ``prefer_own`` Horovod carries it out only if nothing else can. That is faster for small
    operations, but all ranks must give it.

    Raises:
        HorovodInternalError: for a name that is in use.
        ValueError: for a tensor that cannot be sent, or a process set without this rank.
    """
    call = Call(kind, tensors, name, process_set, grouped, inplace, details)
    return start(session.current(), call, prefer_own)


def start(current: Session, call: Call, prefer_own: bool = False) -> Pending:
    """Do what ``begin`` does, given its arguments as a ``Call``."""
    members = horovod_set(current, call.process_set)
    if members is None:
        return OwnOperation(call)
    most = counting.MOST // (2 * current.world.size)  # Then no limit of Horovod's is near.
    is_plain = are_plain(call.tensors, has_gpu_operations(), most)
    # A rank in Horovod's ``join`` gives zeros, which are neutral only in a sum. MPI's minimum and
    # maximum may also drop a NaN.
    is_own = prefer_own or call.details.get("op") in NOT_SUMS
    if call.kind != "allreduce" and "torch" not in current.with_join_fix:
        is_own = is_own or members is horovod.global_process_set
    if (is_own or (not is_plain and _needs_own(call))) and has_own_operations(call.process_set):
        return OwnOperation(call)
    return HorovodOperation(current, call, members, is_plain)


def _needs_own(call: Call) -> bool:
    """Return whether Horovod may get these tensors wrong; equal on ranks whose calls match.

    - A rank in Horovod's ``join`` gives its zeros on one kind of device.
    - Horovod counts elements in 31 bits. For gathers, whose sizes differ between ranks, see
      ``horovod_operations``.
    """
    on_gpus = has_gpu_operations()
    is_sized_alike = call.kind not in GATHERS or len(call.process_set.ranks or ()) == 1
    for tensor in call.tensors:
        if not (tensor.is_cuda if on_gpus else tensor.is_cpu):
            return True
        if is_sized_alike and tensor.numel() > counting.MOST // 2:  # A complex number is two.
            return True
    return False
