"""Operations on tensors that Horovod carries out, under this library's watchdog.

Horovod refuses every operation but an all-reduce while a rank is in ``join``, and its errors for
calls that do not match name no rank. All ranks get such a refusal, so all repeat the operation as
one of this library, which then has a result or a better error.

A rank provokes that refusal if a gathered result could have more elements than Horovod counts. No
rank knows the others' sizes, so they could not agree beforehand to do without Horovod.
"""

from __future__ import annotations

import os
from typing import Any

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError
from horovod.torch import mpi_ops

from gossip_hvd.collectives import counting
from gossip_hvd.collectives.named import Place
from gossip_hvd.collectives.request import HOROVOD_REFUSAL
from gossip_hvd.failures.waits import Facts, while_waiting
from gossip_hvd.job import session
from gossip_hvd.job.context import Session
from gossip_hvd.job.horovod_cache import GATHERS
from gossip_hvd.torch.core.operations.backend import (
    Pending,
    countable,
    on_supported_device,
    wait_until_done,
)
from gossip_hvd.torch.core.operations.own_operations import Call, OwnOperation
from gossip_hvd.torch.core.operations.process_sets import (
    count_if_world,
    has_own_operations,
    is_world,
)
from gossip_hvd.torch.core.operations.tensors import staged_for_horovod

LONG_SPIN = 1.0
"""Seconds for which a script's own call waits without sleep, as it does under Horovod."""

BRIEF_POLLS = 30
"""Tests before a wait is announced. Of many operations, each ends just after the one before it."""

_under_way: set[HorovodOperation] = set()


class HorovodOperation(Pending):
    """Starts an operation of Horovod's.

    Args:
        current: the running session.
        call: the operation.
        members: Horovod's process set of the ranks that take part.
        is_plain: whether the tensors need no conversion and no check; see ``are_plain``.
    """

    _result: Any = None
    _error: HorovodInternalError | None = None
    _repeated: OwnOperation | None = None
    _place: Place | None = None

    def __init__(self, current: Session, call: Call, members: Any, is_plain: bool) -> None:
        name, operations = call.name, current.operations
        if members is horovod.global_process_set:
            self._place = operations.count_horovod_request()
            if name is not None and call.kind in GATHERS:
                current.horovod_cache.with_gathers.add("torch")
        if name is None:
            # Horovod's own numbers differ between ranks once one rank has made more calls.
            name = call.name = operations.next_name(call.kind, -1 - members.process_set_id)
        self._call, self._is_plain = call, is_plain
        if torch.is_inference_mode_enabled():  # Horovod's thread could not resize such an output.
            with torch.inference_mode(False):
                self._handle: int | None = _start(call, name, members, is_plain)
        else:
            self._handle = _start(call, name, members, is_plain)
        _under_way.add(self)

    def poll(self) -> bool:
        """See ``Pending``."""
        if self._handle is not None and horovod.poll(self._handle):
            self._collect()
        return self._handle is None and (self._repeated is None or self._repeated.poll())

    def synchronize(self) -> Any:
        """See ``Pending``."""
        if self._handle is not None:
            if not horovod.poll(self._handle):
                self._wait(self._handle)
            self._collect()
        result, self._result, call = self._result, None, self._call
        if result is None:
            return self._without_result()
        results = result if type(result) is tuple else (result,)
        if call.kind in GATHERS:
            for one in results:
                if one.numel() > counting.MOST:
                    countable(one, f"the result of {call.kind}", call.name, rows=True)
        is_as_expected = self._is_plain and not call.inplace and call.kind != "alltoall"
        return result if is_as_expected else call.deliver(results)

    def _wait(self, handle: int) -> None:
        for _ in range(BRIEF_POLLS if len(_under_way) > 1 else 0):
            os.sched_yield()
            if horovod.poll(handle):
                return
        count_if_world(self._call.process_set)
        wait_until_done(handle, self._facts, spin=LONG_SPIN)

    def _without_result(self) -> Any:
        """Return the result of the repeated operation, or raise Horovod's error, once."""
        if self._repeated is not None:
            with while_waiting(_poll_all):  # Other ranks may wait for another refused one first.
                return self._repeated.synchronize()
        error, self._error = self._error, None
        if error is not None:
            raise error
        return None

    def _collect(self) -> None:
        """Take the result of the complete operation, or repeat it if Horovod has refused it."""
        handle, self._handle = self._handle, None
        _under_way.discard(self)
        if self._place is not None:
            self._place.complete()
        try:
            self._result = horovod.synchronize(handle)
        except HorovodInternalError as error:
            if HOROVOD_REFUSAL.search(f"{error}") and has_own_operations(self._call.process_set):
                self._repeated = OwnOperation(self._call)
            else:
                self._error = error

    def _facts(self) -> Facts:
        call, place = self._call, self._place
        ranks, what = call.process_set.ranks or (), f"{call.kind} {call.name!r}"
        facts = session.current().waits_for(ranks, what, travels=place is None)
        return place.added_to(facts) if place else facts


def finish_operations_of_world() -> None:
    """Wait for this rank's operations over all ranks; their results stay for ``synchronize``.

    Horovod crashes if a rank enters its ``join`` while one is under way: it counts that rank twice.
    """
    for operation in [*_under_way]:
        if operation._handle is not None and is_world(operation._call.process_set):
            with while_waiting(_poll_all):
                wait_until_done(operation._handle, operation._facts)
            operation.poll()


def _poll_all() -> None:
    for operation in [*_under_way]:
        operation.poll()


def _start(call: Call, name: str, members: Any, is_plain: bool) -> Any:
    """Hand the tensors to Horovod; return its handle."""
    kind, sources, details = call.kind, call.tensors, call.details
    if not is_plain:
        sources = [staged_for_horovod(tensor, "op" in details) for tensor in sources]
        if max(map(torch.numel, sources), default=0) * len(members.ranks) > counting.MOST:
            sources, details = _within_limit(call, name, sources, len(members.ranks))
    given: Any = [*sources] if call.grouped else sources[0]
    if kind == "allreduce" or kind == "broadcast":
        # Horovod's public functions take longer to allocate the result than to queue the tensor.
        if call.inplace:
            output = given
        else:
            output = [*map(torch.empty_like, given)] if call.grouped else torch.empty_like(given)
        if kind == "broadcast":
            return mpi_ops._broadcast_async(given, output, _root_in(members, call), name, members)
        reduce = mpi_ops._grouped_allreduce_async if call.grouped else mpi_ops._allreduce_async
        return reduce(
            given, output, name, details["op"], details["prescale"], details["postscale"], members
        )
    if kind == "allgather":
        gather = horovod.grouped_allgather_async if call.grouped else horovod.allgather_async
        return gather(given, name, members)
    if kind == "alltoall":
        splits = details["splits"]
        splits = on_supported_device(splits) if torch.is_tensor(splits) else splits
        return horovod.alltoall_async(given, splits, name, members)
    scatter = horovod.grouped_reducescatter_async if call.grouped else horovod.reducescatter_async
    return scatter(given, name, details["op"], members, details["prescale"], details["postscale"])


def _within_limit(
    call: Call, name: str, sources: list[torch.Tensor], ranks: int
) -> tuple[list[torch.Tensor], dict[str, Any]]:
    """Return what Horovod gets of tensors that may have more elements than it counts."""
    kind = call.kind
    if kind in GATHERS and has_own_operations(call.process_set):
        rank = session.current().world.rank
        unequal = [one.new_zeros(ranks, rank + 1, *[1] * (one.dim() - 1)) for one in sources]
        return unequal, {**call.details, "splits": None}
    for source in sources:
        countable(source, kind, name, rows=kind not in ("allreduce", "broadcast"))
        if kind == "allgather":
            counting.warn_before_gathering(f"{kind} {name!r}", source.numel(), ranks)
    return sources, call.details


def _root_in(members: Any, call: Call) -> int:
    """Return Horovod's number of the root; in scope ``node`` it counts within the node."""
    root: int = call.details["root"]
    return root if session.current().scope == "world" else call.process_set.ranks.index(root)
