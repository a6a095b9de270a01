"""Executes operations that are ready: moves the values and delivers the results.

Neighbouring all-reduces travel together while they are small. A rank that has joined takes part
with neutral values, which do not change a result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING

import numpy as np

from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.collectives.arithmetic import neutral, scale
from gossip_hvd.collectives.group import Group
from gossip_hvd.collectives.inline import deliver, nbytes
from gossip_hvd.collectives.named import Handle
from gossip_hvd.collectives.request import Request, Response
from gossip_hvd.errors import OperationError

if TYPE_CHECKING:
    from gossip_hvd.transport.world import World

FUSED = 1 << 26
"""Bytes up to which neighbouring all-reduces travel together."""


@dataclass
class Asked:
    """A request of this rank, and its values."""

    handle: Handle
    inputs: list[Array]
    outputs: list[Array]


class Executor:
    """The data phase of every operation.

    Args:
        world: all ranks.

    Attributes:
        sets: world ranks of every process set, by number.
    """

    def __init__(self, world: World) -> None:
        self._rank = world.rank
        self.sets: dict[int, tuple[int, ...]] = {0: tuple(range(world.size))}
        self._groups: dict[int, Group] = {0: Group(*world.whole())}

    def moved(self) -> int:
        """A number that changes while a long operation makes progress."""
        return sum(group.moved for group in list(self._groups.values()))

    def free(self) -> None:
        """Free all communicators; collective."""
        for number in sorted(self._groups):
            self._groups[number].free()

    @staticmethod
    def batches(responses: Sequence[Response]) -> Iterator[list[Response]]:
        """Split responses into batches that travel together; the same on all ranks.

        Errors that only some ranks receive come first, each on its own: in the middle of a batch
        they would divide it on these ranks, and not on the others.
        """
        yield from ([response] for response in responses if response.order == 0)
        batch: list[Response] = []
        room = 0
        for response in responses:
            if response.order == 0:
                continue
            size = sum(nbytes(response.request))
            if batch and size <= room and _alike(batch[-1], response):
                batch.append(response)
                room -= size
                continue
            if batch:
                yield batch
            batch, room = [response], FUSED - size
        if batch:
            yield batch

    def run(self, batch: list[Response], mine: list[Asked | None]) -> None:
        """Execute a batch and finish its handles.

        Args:
            batch: from ``batches``.
            mine: for each response what this rank asked for, or None if it has joined.
        """
        first = batch[0]
        if first.error:
            for asked in mine:
                if asked is not None:
                    asked.handle.fail(OperationError(first.error))
            return
        if first.values:
            results = [self._delivered(first, mine[0])]
        elif first.request.kind == "allreduce":
            results = self._allreduce(batch, mine)
        else:
            results = [EXECUTE[first.request.kind](self, first, mine[0])]
        for response, asked, result in zip(batch, mine, results, strict=True):
            if asked is not None:
                asked.handle.finish(response, result)

    def _delivered(self, response: Response, asked: Asked | None) -> list[Array]:
        if asked is None or not asked.outputs:  # The root of a broadcast may have none.
            return []
        deliver(response, asked.outputs)
        return asked.outputs

    def _allreduce(self, batch: list[Response], mine: list[Asked | None]) -> list[list[Array]]:
        request = batch[0].request
        group = self._groups[request.members]
        taken = [
            _taken(response.request, asked) for response, asked in zip(batch, mine, strict=True)
        ]
        # One all-reduce for each dtype, in the same order on all ranks.
        dtypes = {values.dtype for _, outputs in taken for values in outputs}
        for dtype in sorted(dtypes, key=str):
            pairs = [
                (source, target)
                for inputs, outputs in taken
                for source, target in zip(inputs, outputs, strict=True)
                if target.dtype == dtype
            ]
            if len(pairs) == 1:
                source, values = pairs[0]
            else:
                source = values = np.concatenate([source for source, _ in pairs])
            # Scale the output, so that the input stays as it is.
            if request.prescale != 1.0:
                if source is not values:
                    np.copyto(values, source)
                    source = values
                scale(values, request.prescale)
            group.allreduce(values, request.op, source)
            scale(values, request.postscale, group.size if request.op == "average" else 1)
            # Each tensor gets its part of the fused buffer.
            if len(pairs) > 1:
                start = 0
                for _, target in pairs:
                    target[...] = values[start : start + target.size]
                    start += target.size
        return [outputs for _, outputs in taken]

    def _reducescatter(self, response: Response, asked: Asked | None) -> list[Array]:
        request = response.request
        group = self._groups[request.members]
        inputs, _ = _taken(request, asked)
        results = []
        for values, shape in zip(inputs, request.shapes, strict=True):
            rows = [share_of(shape[0], group.size, i) for i in range(group.size)]
            cuts = np.concatenate(([0], np.cumsum(rows))) * prod(shape[1:])
            if request.prescale != 1.0:
                values = values.copy()
                scale(values, request.prescale)
            result = group.reduce_scatter(values, cuts.tolist(), request.op)
            scale(result, request.postscale, group.size if request.op == "average" else 1)
            results.append(result)
        return results

    def _allgather(self, response: Response, asked: Asked | None) -> list[Array]:
        request = response.request
        group = self._groups[request.members]
        results = []
        for i, (shape, dtype) in enumerate(zip(request.shapes, request.dtypes, strict=True)):
            width = prod(shape[1:]) * dtype_of(dtype).itemsize
            rows = np.empty(0, np.uint8) if asked is None else asked.inputs[i].view(np.uint8)
            counts = [row[i] for row in response.rows]
            results.append(group.allgather(rows, width, counts).view(dtype_of(dtype)))
        return results

    def _alltoall(self, response: Response, asked: Asked | None) -> list[Array]:
        assert asked is not None, "alltoall is refused while ranks have joined"
        request = response.request
        group = self._groups[request.members]
        dtype = dtype_of(request.dtypes[0])
        width = prod(request.shapes[0][1:]) * dtype.itemsize
        received = group.alltoall(asked.inputs[0].view(np.uint8), width, response.rows)
        rows = [row[group.rank] for row in response.rows]
        # int32 as Horovod's, unless a rank has more rows than that can count.
        splits = np.array(rows, np.int32 if max(rows) < 1 << 31 else np.int64)
        return [received.view(dtype), splits]

    def _broadcast(self, response: Response, asked: Asked | None) -> list[Array]:
        request = response.request
        group = self._groups[request.members]
        root = self.sets[request.members].index(request.root)
        inputs, outputs = _taken(request, asked)
        is_root = group.rank == root
        group.broadcast([one.view(np.uint8) for one in (inputs if is_root else outputs)], root)
        if is_root and outputs:
            for source, target in zip(inputs, outputs, strict=True):
                if source is not target:
                    np.copyto(target, source)
        return outputs

    def _add_process_set(self, response: Response, asked: Asked | None) -> list[Array]:
        ranks, number = response.request.ranks, response.request.process_set
        self.sets[number] = ranks
        if self._rank in ranks:
            self._groups[number] = self._groups[0].part(ranks)
        return [np.array([number])]

    def _remove_process_set(self, response: Response, asked: Asked | None) -> list[Array]:
        number = response.request.process_set
        del self.sets[number]
        group = self._groups.pop(number, None)
        if group is not None:
            group.free()
        return []


EXECUTE: dict[str, Callable[[Executor, Response, Asked | None], list[Array]]] = {
    "reducescatter": Executor._reducescatter,
    "allgather": Executor._allgather,
    "broadcast": Executor._broadcast,
    "alltoall": Executor._alltoall,
    # These are complete as soon as all ranks have asked for them.
    **dict.fromkeys(("barrier", "join", "shutdown"), lambda *_: []),
    "add_process_set": Executor._add_process_set,
    "remove_process_set": Executor._remove_process_set,
}
"""What executes an operation of each kind, but for all-reduces, which travel in batches."""


def share_of(rows: int, parts: int, index: int) -> int:
    """Rows that part ``index`` gets of a reduce-scatter: the first parts get the remainder."""
    return rows // parts + (index < rows % parts)


def _taken(request: Request, asked: Asked | None) -> tuple[list[Array], list[Array]]:
    """Inputs and outputs of this rank; neutral values if it has joined."""
    if asked is not None:
        return asked.inputs, asked.outputs
    made = neutral_values(request)
    return made, made


def neutral_values(request: Request) -> list[Array]:
    """The tensors of a rank that has joined, which change no result."""
    made = []
    for shape, dtype in zip(request.shapes, request.dtypes, strict=True):
        values = np.empty(prod(shape), dtype_of(dtype))
        neutral(request.op or "sum", values)
        made.append(values)
    return made


def _alike(one: Response, other: Response) -> bool:
    """Whether two responses may travel together: both are on every rank, one after the other."""
    a, b = one.request, other.request
    return (
        a.kind == b.kind == "allreduce"
        and not (one.error or other.error or one.values or other.values)
        and other.order == one.order + 1
        and (a.members, a.op, a.prescale, a.postscale) == (b.members, b.op, b.prescale, b.postscale)
    )
