"""Requests and responses of named operations, and the errors where requests do not match.

The errors have Horovod's text, which scripts and people know; names and ranks are added.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from operator import index
from typing import Any, NamedTuple

from gossip_hvd.buffer.mixing import Array, name_of

REDUCTIONS = ("allreduce", "reducescatter")
KINDS = (
    *REDUCTIONS,
    "allgather",
    "broadcast",
    "alltoall",
    "barrier",
    "join",
    "add_process_set",
    "remove_process_set",
    "shutdown",
)
"""The operations; those after ``alltoall`` have no tensors."""

OPS = ("sum", "average", "min", "max", "product")
"""The reductions."""

HOROVOD_REFUSAL = re.compile(r"Mismatched |not supported with Join")
"""Matches the errors that Horovod's coordinator sends to all ranks of an operation."""

NAME_IN_USE = (
    "Requested to {kind} a tensor with the same name as another tensor that is currently being "
    "processed: {name!r}. If you want to request another tensor, use a different tensor name."
)

Shape = tuple[int, ...]


class Request(NamedTuple):
    """The request of one rank for one operation.

    Attributes:
        kind: one of ``KINDS``.
        name: matches the requests of all ranks; only one operation at a time may use it.
        members: number of the process set that takes part; 0 is the world.
        shapes: of each tensor; a grouped operation has several.
        dtypes: of each tensor: NumPy's names, or ``"bfloat16"``.
        op: one of ``OPS``, for reductions.
        root: world rank that has the values of a broadcast.
        prescale: factor before a reduction.
        postscale: factor after it.
        splits: for ``alltoall``, the rows to each rank; empty for equal numbers of rows.
        ranks: for ``add_process_set``, the world ranks of the new process set.
        process_set: for ``remove_process_set``, its number; in the response to
            ``add_process_set``, the number of the new one.
        values: those of this rank, if they travel with the request (see ``inline``).
    """

    kind: str
    name: str
    members: int = 0
    shapes: tuple[Shape, ...] = ()
    dtypes: tuple[str, ...] = ()
    op: str = ""
    root: int = -1
    prescale: float = 1.0
    postscale: float = 1.0
    splits: tuple[int, ...] = ()
    ranks: tuple[int, ...] = ()
    process_set: int = 0
    values: bytes = b""

    @property
    def terms(self) -> tuple[Any, ...]:
        """All fields but the values: what ranks must agree on."""
        return self[:-1]

    @property
    def bare(self) -> Request:
        """Only what identifies the operation, for the response to one that failed."""
        return Request(self.kind, self.name, self.members)


PLAIN: dict[str, Callable[[Any], Any]] = {"root": index, "prescale": float, "postscale": float}
"""Fields of a request that callers may give as NumPy's numbers, which JSON does not know."""


def request_for(
    kind: str,
    name: str,
    inputs: Sequence[Array],
    shapes: Sequence[Sequence[int]],
    details: Mapping[str, Any],
) -> Request:
    """The request for an operation on these arrays.

    Args:
        kind: one of ``KINDS``.
        name: of the operation.
        inputs: contiguous 1-D arrays.
        shapes: their real shapes.
        details: further fields of the request.
    """
    changed = {key: plain(details[key]) for key, plain in PLAIN.items() if key in details}
    return Request(
        kind,
        name,
        shapes=tuple([tuple(map(int, shape)) for shape in shapes]),
        dtypes=tuple([name_of(values.dtype) for values in inputs]),
        **{**details, **changed},
    )


class Response(NamedTuple):
    """The coordinator's response to one operation, for the ranks of a process set.

    Attributes:
        request: as all agree, without values; if first dimensions may differ, they are one rank's.
        error: why the operation fails; empty if it does not.
        rows: one entry for each rank: for ``allgather``, the first dimension of each of its
            tensors; for ``alltoall``, its splits.
        joined: the ranks that have joined and have not asked for this operation; for ``join``, all
            ranks, in the order in which they joined.
        order: numbers the responses of a job; ranks outside a process set miss some. It is 0 for
            an error that only some ranks of the process set receive, or at different times.
        values: the result, if it travels with the response (see ``inline``).
    """

    request: Request
    error: str = ""
    rows: tuple[tuple[int, ...], ...] = ()
    joined: tuple[int, ...] = ()
    order: int = 0
    values: bytes = b""


def agreed(requests: Mapping[int, Request], ranks: Sequence[int]) -> Response:
    """The response to an operation that every rank has announced or joined.

    Args:
        requests: by world rank, what was announced under one name.
        ranks: world ranks of the process set, joined ones included.
    """
    first = next(iter(requests.values()))
    joined = tuple([rank for rank in ranks if rank not in requests])
    error = _disagreement(requests, ranks, joined)
    if error:
        return Response(first.bare, error, (), joined)
    rows: tuple[tuple[int, ...], ...] = ()
    if first.kind == "allgather":
        none = (0,) * len(first.shapes)
        rows = tuple(
            tuple(shape[0] for shape in requests[rank].shapes) if rank in requests else none
            for rank in ranks
        )
    elif first.kind == "alltoall":
        rows = tuple(
            requests[rank].splits or (requests[rank].shapes[0][0] // len(ranks),) * len(ranks)
            for rank in ranks
        )
    return Response(Request(*first.terms), "", rows, joined)


def _disagreement(
    requests: Mapping[int, Request], ranks: Sequence[int], joined: Sequence[int]
) -> str:
    """The error of one operation; empty if its requests match."""
    first_rank, first = next(iter(requests.items()))
    terms, wrong = first.terms, _impossible(first, ranks)
    for rank, other in requests.items():
        if other[:-1] != terms:
            wrong = wrong or _difference(first, other) or _impossible(other, ranks)
        if wrong:
            who = f"rank {rank}" if rank == first_rank else f"ranks {first_rank} and {rank}"
            return f"{wrong} ({first.kind} {first.name!r}: {who}.)"
    if joined and first.kind == "alltoall":
        return f"Alltoall is not supported with Join at this time. (rank {joined[0]} has joined.)"
    if first.kind == "broadcast" and first.root in joined:
        return f"Broadcast {first.name!r}: its root, rank {first.root}, has joined."
    return ""


def _difference(a: Request, b: Request) -> str:
    kind = a.kind
    if kind != b.kind:
        return (
            f"Mismatched collective operations: One rank did an {kind}, but another rank did an "
            f"{b.kind}."
        )
    if len(a.shapes) != len(b.shapes):
        return (
            f"Mismatched {kind} groups: One rank sent {len(a.shapes)} tensors, but another rank "
            f"sent {len(b.shapes)}."
        )
    if a.dtypes != b.dtypes:
        one, other = next(pair for pair in zip(a.dtypes, b.dtypes, strict=True) if len({*pair}) > 1)
        return f"Mismatched data types: One rank had type {one}, but another rank had type {other}."
    if a.root != b.root:
        return (
            f"Mismatched {kind} root ranks: One rank specified root rank {a.root}, but another "
            f"rank specified root rank {b.root}."
        )
    if a.op != b.op:
        return f"Mismatched reduction ops: One rank had {a.op}, but another rank had {b.op}."
    if (a.prescale, a.postscale) != (b.prescale, b.postscale):
        return (
            "Mismatched prescale and/or postscale factors: One rank had factors "
            f"({a.prescale}, {a.postscale}), but another rank had ({b.prescale}, {b.postscale})."
        )
    if a.ranks != b.ranks:
        return f"Mismatched process sets: One rank gave {a.ranks}, another {b.ranks}."
    if a.process_set != b.process_set:
        return f"Mismatched process sets: One rank gave {a.process_set}, another {b.process_set}."
    return _shapes_differ(a, b)


def _shapes_differ(a: Request, b: Request) -> str:
    free = a.kind in ("allgather", "alltoall")  # the first dimension may differ
    for one, other in zip(a.shapes, b.shapes, strict=True):
        if len(one) != len(other) or one[free:] != other[free:]:
            return (
                f"Mismatched {a.kind} tensor shapes: One rank sent a tensor of shape "
                f"{list(one)}, but another rank sent a tensor of shape {list(other)}."
            )
    return ""


def _impossible(request: Request, ranks: Sequence[int]) -> str:
    kind = request.kind
    if kind in ("allgather", "alltoall", "reducescatter") and () in request.shapes:
        return f"A rank tried to {kind} a rank-zero tensor."
    if kind == "add_process_set" and not set(request.ranks) <= set(ranks):
        return f"A process set of ranks {list(request.ranks)}; there are ranks {list(ranks)}."
    if kind == "broadcast" and request.root not in ranks:
        return f"Broadcast from root rank {request.root}, which is none of ranks {list(ranks)}."
    if kind == "alltoall":
        rows, splits = request.shapes[0][0], request.splits
        if splits and len(splits) != len(ranks):
            return f"Alltoall with {len(splits)} splits for {len(ranks)} ranks."
        if any(n < 0 for n in splits) or sum(splits) > rows:
            return (
                "Sum of splits entries is greater than the first dimension of tensor: splits "
                f"{list(splits)}, first dimension {rows}."
            )
        if not splits and rows % len(ranks):
            return (
                f"Alltoall without splits: the first dimension, {rows}, is not divisible by the "
                f"number of ranks, {len(ranks)}."
            )
    return ""
