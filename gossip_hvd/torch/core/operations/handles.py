"""Starts operations on tensors and waits for them: with Horovod, or with this library.

Every public operation starts here. In scope ``world``, and on the process set of a node, Horovod
does the work. Otherwise this library does it, and matches the calls of the ranks by name (see
``gossip_hvd.collectives.operations``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.collectives import counting
from gossip_hvd.collectives.executor import share_of
from gossip_hvd.collectives.named import Handle, Place
from gossip_hvd.collectives.reductions import OVER_THE_WORLD, reduction
from gossip_hvd.errors import failing_as
from gossip_hvd.failures.waits import Facts
from gossip_hvd.job import session
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import countable, on_supported_device, watched
from gossip_hvd.torch.core.operations.process_sets import (
    NodeProcessSet,
    horovod_set,
    is_world,
    number_of,
    timed_if_world,
)
from gossip_hvd.torch.core.operations.refused import RefusedError
from gossip_hvd.torch.core.operations.tensors import (
    array_of,
    overwrite,
    restored,
    staged,
    tensor_of,
)

Tensors = Sequence[torch.Tensor]


class Pending:
    """The handle of an operation that has started; for ``poll`` and ``synchronize``.

    Args:
        done: tests whether the operation is complete.
        result: waits, and returns the result for ``synchronize``; called once.
        handle: that of this library's operation; None for one of Horovod's.
    """

    def __init__(
        self, done: Callable[[], bool], result: Callable[[], Any], handle: Handle | None = None
    ) -> None:
        self._done, self.handle = done, handle
        self._result: Callable[[], Any] | None = result

    def poll(self) -> bool:
        """Whether ``synchronize`` returns without waiting."""
        return self._result is None or self._done()

    def synchronize(self) -> Any:
        """Wait and return the result; a second call returns None, as with Horovod."""
        result, self._result = self._result, None
        return None if result is None else result()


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
        HorovodInternalError: on every rank, if the calls of the ranks do not fit together, or a
            rank has not made its call within ``GOSSIP_HVD_STALL_TIMEOUT``.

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
    tensors: Tensors,
    name: str | None,
    process_set: Any,
    *,
    grouped: bool = False,
    inplace: bool = False,
    **details: Any,
) -> Pending:
    """Start an operation on tensors.

    Args:
        kind: ``"allreduce"``, ``"reducescatter"``, ``"broadcast"``, ``"allgather"`` or
            ``"alltoall"``.
        tensors: one, or those of a group.
        name: matches the calls of the ranks; None for the next number.
        process_set: the ranks that take part.
        grouped: whether the result is a tuple.
        inplace: write the result into the tensors.
        details: ``op``, ``prescale``, ``postscale``, ``root`` or ``splits``; ``awaited`` if the
            caller waits for the result at once.

    Raises:
        HorovodInternalError: for a name that is in use.
        ValueError: for a tensor that cannot be sent, or a process set without this rank.
    """
    set_of_horovod, ours = horovod_set(process_set), None
    how = {"for_horovod": set_of_horovod is not None, "reducing": "op" in details}
    sources = [staged(tensor, **how) for tensor in tensors]
    if set_of_horovod is not None:
        node_only = isinstance(process_set, NodeProcessSet) and session.current().scope == "node"
        if kind == "broadcast" and node_only:  # Horovod may count ranks within the node.
            details["root"] = set_of_horovod.ranks[process_set.ranks.index(details["root"])]
        if name is None:
            # Horovod's own numbers differ between ranks once one rank has made more calls.
            number = -1 - set_of_horovod.process_set_id
            name = session.current().operations.next_name(kind, number)
        handle = _start_horovod(kind, sources, name, set_of_horovod, grouped, inplace, details)
        done: Callable[[], bool] = partial(horovod.poll, handle)
        place = session.current().operations.count_request() if is_world(process_set) else None
        ranks, what = process_set.ranks or (), f"{kind} {name!r}"
        wait: Callable[[], Any] = partial(_wait_for_horovod, handle, ranks, what, place)
    else:
        ours, wait = _start_ours(kind, sources, name, number_of(process_set), inplace, details)
        done = partial(attrgetter("done"), ours)

    def result() -> Any:
        with timed_if_world(process_set):
            results = wait()
        results = list(results) if isinstance(results, list | tuple) else [results]
        if set_of_horovod is not None and kind in ("allgather", "alltoall"):
            for one in results:
                countable(one, f"the result of {kind}", name, rows=True)
        if kind == "alltoall":
            splits = details.get("splits")
            received = results[1].to(splits.device) if torch.is_tensor(splits) else results[1]
            return restored(results[0], tensors[0]), received
        outputs = [_deliver(t, r, inplace) for t, r in zip(tensors, results, strict=True)]
        return tuple(outputs) if grouped else outputs[0]

    return Pending(done, result, ours)


def _wait_for_horovod(handle: int, ranks: Sequence[int], what: str, place: Place | None) -> Any:
    """Return the result of an operation of Horovod's, under the watchdog."""
    current = session.current()

    def facts() -> Facts:
        found = current.waits_for(ranks, what, travels=True)
        return place.added_to(found) if place else found

    result = watched(handle, facts)
    current.operations.count_complete(place)
    return result


def _deliver(tensor: torch.Tensor, result: torch.Tensor, inplace: bool) -> torch.Tensor:
    """The result as the caller expects it: in the given tensor, or in a new one like it."""
    if not inplace:
        return restored(result, tensor)
    if result.data_ptr() != tensor.data_ptr() or result.dtype != tensor.dtype:
        with torch.no_grad():
            overwrite(tensor, restored(result, tensor).view_as(tensor))
    else:
        # Its memory was written directly. Tell autograd: a backward pass that needs the old values
        # must fail.
        compat.increment_versions([tensor])
    return tensor


def _start_horovod(
    kind: str,
    sources: list[torch.Tensor],
    name: str,
    set_of_horovod: Any,
    grouped: bool,
    inplace: bool,
    details: dict[str, Any],
) -> Any:
    """Start an operation of Horovod's; returns its handle."""
    for source in sources:
        countable(source, kind, name, rows=kind not in ("allreduce", "broadcast"))
        if kind == "allgather":
            ranks = len(set_of_horovod.ranks or ())
            counting.warn_before_gathering(f"{kind} {name!r}", source.numel(), ranks)
    function = getattr(horovod, f"{'grouped_' * grouped}{kind}_async{'_' * inplace}")
    arguments: dict[str, Any] = {"name": name, "process_set": set_of_horovod}
    if kind in ("allreduce", "reducescatter"):
        arguments |= {
            "op": details["op"],
            "prescale_factor": details["prescale"],
            "postscale_factor": details["postscale"],
        }
    elif kind == "broadcast":
        arguments["root_rank"] = details["root"]
    elif kind == "alltoall":
        splits = details["splits"]
        arguments["splits"] = on_supported_device(splits) if torch.is_tensor(splits) else splits
    return function(sources if grouped else sources[0], **arguments)


def _start_ours(
    kind: str,
    sources: list[torch.Tensor],
    name: str | None,
    members: int,
    inplace: bool,
    details: dict[str, Any],
) -> tuple[Handle, Callable[[], Any]]:
    """Start an operation of this library; returns its handle, and a wait for its result."""
    if "op" in details:
        details["op"] = _reduction(kind, details["op"])
    splits = details.pop("splits", None)
    if isinstance(splits, torch.Tensor) and (splits.is_floating_point() or splits.is_complex()):
        raise ValueError(f"alltoall expects splits to be integers, not {splits.dtype}.")
    if splits is not None:
        details["splits"] = tuple(int(n) for n in splits)
    keeps_shape = kind in ("allreduce", "broadcast")
    targets = [s if inplace else torch.empty_like(s) for s in sources] if keeps_shape else []
    with failing_as(RefusedError):
        handle = session.current().operations.submit(
            kind,
            None if name is None else f"torch.{name}",
            [array_of(source) for source in sources],
            [source.shape for source in sources],
            [array_of(target) for target in targets],
            members=members,
            **details,
        )

    def wait() -> Any:
        with failing_as(RefusedError if kind == "alltoall" else HorovodInternalError):
            results = handle.wait()
        if keeps_shape:
            return targets
        if kind == "alltoall":
            received = tensor_of(results[1], -1)
            if isinstance(splits, torch.Tensor):
                received = received.to(splits)
            rows = int(received.sum())
            return tensor_of(results[0], (rows, *sources[0].shape[1:])), received
        return [
            tensor_of(result, (_rows(handle, kind, i, source), *source.shape[1:]))
            for i, (source, result) in enumerate(zip(sources, results, strict=True))
        ]

    return handle, wait


def _rows(handle: Any, kind: str, index: int, source: torch.Tensor) -> int:
    """The first dimension of a result; its size does not tell it, since rows may be empty."""
    operations = session.current().operations
    if kind == "allgather":
        return sum(row[index] for row in handle.response.rows)
    ranks = operations.sets[handle.request.members]
    return share_of(source.shape[0], len(ranks), ranks.index(operations.rank))


def _reduction(kind: str, op: Any) -> str:
    """This library's name of a reduction, for a constant of Horovod's."""
    try:
        return reduction(horovod, op, OVER_THE_WORLD, f"{kind} over the world in scope 'node'")
    except ValueError as error:
        # Horovod supports Adasum, so it is not a wrong value.
        raise (NotImplementedError if op == horovod.Adasum else ValueError)(str(error)) from None
