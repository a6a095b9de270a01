"""Operations on tensors that this library carries out itself, in host memory.

It matches the calls of the ranks by name; see ``gossip_hvd.collectives.operations``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import horovod.torch as horovod
import torch
from horovod.common.exceptions import HorovodInternalError

from gossip_hvd.collectives.executor import share_of
from gossip_hvd.collectives.reductions import OVER_THE_WORLD, reduction
from gossip_hvd.errors import failing_as
from gossip_hvd.job import session
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import Pending
from gossip_hvd.torch.core.operations.process_sets import count_if_world, number_of
from gossip_hvd.torch.core.operations.refused import RefusedError
from gossip_hvd.torch.core.operations.tensors import (
    array_of,
    overwrite,
    restored,
    staged,
    tensor_of,
)


@dataclass(slots=True)
class Call:
    """The arguments of an operation on tensors.

    Attributes:
        kind: ``"allreduce"``, ``"reducescatter"``, ``"broadcast"``, ``"allgather"`` or
            ``"alltoall"``.
        tensors: one, or those of a group.
        name: matches the calls of the ranks; None for the next number.
        process_set: the ranks that take part.
        grouped: whether the result is a tuple.
        inplace: whether the result is written into the tensors.
        details: ``op``, ``prescale``, ``postscale``, ``root`` or ``splits``; ``awaited`` if the
            caller waits for the result at once.
    """

    kind: str
    tensors: Sequence[torch.Tensor]
    name: str | None
    process_set: Any
    grouped: bool
    inplace: bool
    details: dict[str, Any]

    def deliver(self, results: Sequence[torch.Tensor]) -> Any:
        """Return the results as the caller expects them: in its tensors, or in new ones alike."""
        if self.kind == "alltoall":
            splits = self.details.get("splits")
            received = results[1].to(splits.device) if torch.is_tensor(splits) else results[1]
            return restored(results[0], self.tensors[0]), received
        if self.inplace:
            _write_back(results, self.tensors)
        found = self.tensors if self.inplace else [*map(restored, results, self.tensors)]
        return tuple(found) if self.grouped else found[0]


def _write_back(results: Sequence[torch.Tensor], tensors: Sequence[torch.Tensor]) -> None:
    written = []
    for result, tensor in zip(results, tensors, strict=True):
        if result is tensor or (
            result.data_ptr() == tensor.data_ptr() and result.dtype == tensor.dtype
        ):
            written.append(tensor)
            continue
        with torch.no_grad():
            overwrite(tensor, restored(result, tensor).view_as(tensor))
    # Their memory was written directly. A backward pass that needs the old values must fail.
    compat.increment_versions(written)


class OwnOperation(Pending):
    """Starts an operation of this library.

    Attributes:
        handle: that of ``collectives``.
    """

    def __init__(self, call: Call) -> None:
        details = {**call.details}
        if "op" in details:
            details["op"] = _reduction(call.kind, details["op"])
        splits = details.pop("splits", None)
        if isinstance(splits, torch.Tensor) and (splits.is_floating_point() or splits.is_complex()):
            raise ValueError(f"alltoall expects splits to be integers, not {splits.dtype}.")
        if splits is not None:
            details["splits"] = tuple(int(n) for n in splits)
        sources = [*map(staged, call.tensors)]
        self._call: Call | None = call
        self._shapes = [source.shape for source in sources]
        self._targets: list[torch.Tensor] = []
        inputs = [*map(array_of, sources)]
        if call.kind in ("allreduce", "broadcast"):
            self._targets = sources if call.inplace else [*map(torch.empty_like, sources)]
        with failing_as(RefusedError):
            self.handle = session.current().operations.submit(
                call.kind,
                None if call.name is None else f"torch.{call.name}",
                inputs,
                self._shapes,
                inputs if call.inplace else [*map(array_of, self._targets)],
                members=number_of(call.process_set),
                **details,
            )

    def poll(self) -> bool:
        """See ``Pending``."""
        return self.handle.done

    def synchronize(self) -> Any:
        """See ``Pending``."""
        call, self._call = self._call, None
        if call is None:
            return None
        error = RefusedError if call.kind == "alltoall" else HorovodInternalError
        if not self.handle.done:
            count_if_world(call.process_set)
        with failing_as(error):
            arrays = self.handle.wait()
        if self._targets:
            return call.deliver(self._targets)
        if call.kind == "alltoall":
            received = tensor_of(arrays[1], -1)
            if isinstance(splits := call.details.get("splits"), torch.Tensor):
                received = received.to(splits)
            rows = tensor_of(arrays[0], (int(received.sum()), *self._shapes[0][1:]))
            return call.deliver([rows, received])
        shapes = [(self._rows(i), *shape[1:]) for i, shape in enumerate(self._shapes)]
        return call.deliver([*map(tensor_of, arrays, shapes)])

    def _rows(self, index: int) -> int:
        """The first dimension of a result; its size does not tell it, since rows may be empty."""
        request, response = self.handle.request, self.handle.response
        assert response is not None
        if request.kind == "allgather":
            return sum(row[index] for row in response.rows)
        operations = session.current().operations
        ranks = operations.sets[request.members]
        return share_of(self._shapes[index][0], len(ranks), ranks.index(operations.rank))


def _reduction(kind: str, op: Any) -> str:
    """This library's name of a reduction, for a constant of Horovod's."""
    try:
        return reduction(horovod, op, OVER_THE_WORLD, f"{kind} over the world in scope 'node'")
    except ValueError as error:
        # Horovod supports Adasum, so it is not a wrong value.
        raise (NotImplementedError if op == horovod.Adasum else ValueError)(str(error)) from None
