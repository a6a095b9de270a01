"""Computes the result of a world-wide operation from the values of all ranks."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from math import prod

import numpy as np

from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.collectives.executor import neutral_values, share_of
from gossip_hvd.collectives.inline import reduced
from gossip_hvd.collectives.request import REDUCTIONS, Request, Response

Values = Mapping[int, bytes]


def results_of(
    response: Response, values: Values, me: int, sums: Iterable[bytes] = ()
) -> list[Array]:
    """The results on one rank, as flat arrays.

    Args:
        response: the response to the operation, whose requests all agree.
        values: for each rank the bytes of its tensors, one after the other; in the order of ranks.
        me: this rank.
        sums: for a reduction, the ``sum_of_site`` of each site, which replace the ranks' bytes.
    """
    request = response.request
    if terms := list(sums):
        request = request._replace(prescale=1.0)
    match request.kind:
        case "allreduce":
            return reduced(request, terms or values.values(), len(values))
        case "reducescatter":
            wholes = reduced(request, terms or values.values(), len(values))
            return _scattered(request, wholes, len(values), list(values).index(me))
        case "broadcast":
            return _split(request, values[request.root])
        case "allgather":
            return _gathered(response, values)
        case "alltoall":
            return _exchanged(response, values, list(values).index(me))
    return []


def sum_of_site(request: Request, values: Collection[bytes]) -> bytes:
    """The values of some ranks, scaled and reduced, but not yet divided or scaled again."""
    return b"".join(one.tobytes() for one in reduced(request._replace(postscale=1.0), values, 1))


def values_of_joined(request: Request) -> bytes:
    """The values with which a rank counts that is out of data: they change no result."""
    if request.kind not in REDUCTIONS:
        return b""
    return b"".join(values.tobytes() for values in neutral_values(request))


def _split(request: Request, data: bytes) -> list[Array]:
    """The tensors of one rank, with the shapes of the request, from their bytes."""
    found, start = [], 0
    for shape, name in zip(request.shapes, request.dtypes, strict=True):
        count, dtype = prod(shape), dtype_of(name)
        found.append(np.frombuffer(data, dtype, count, start) if count else np.empty(0, dtype))
        start += count * dtype.itemsize
    return found


def _scattered(request: Request, wholes: list[Array], ranks: int, place: int) -> list[Array]:
    results = []
    for whole, shape in zip(wholes, request.shapes, strict=True):
        rows = [share_of(shape[0], ranks, i) for i in range(place + 1)]
        width = prod(shape[1:])
        results.append(whole[sum(rows[:-1]) * width : sum(rows) * width])
    return results


def _gathered(response: Response, values: Values) -> list[Array]:
    request = response.request
    parts: list[list[Array]] = [[] for _ in request.shapes]
    for rows, data in zip(response.rows, values.values(), strict=True):
        shapes = tuple((n, *shape[1:]) for n, shape in zip(rows, request.shapes, strict=True))
        for part, tensor in zip(parts, _split(request._replace(shapes=shapes), data), strict=True):
            part.append(tensor)
    return [np.concatenate(part) for part in parts]


def _exchanged(response: Response, values: Values, place: int) -> list[Array]:
    """The rows that each rank sends to this one, and how many each rank sends."""
    request = response.request
    dtype, width = dtype_of(request.dtypes[0]), prod(request.shapes[0][1:])
    parts = []
    for splits, data in zip(response.rows, values.values(), strict=True):
        start, stop = sum(splits[:place]) * width, sum(splits[: place + 1]) * width
        parts.append(np.frombuffer(data, dtype)[start:stop])
    return [np.concatenate(parts), np.array([row[place] for row in response.rows], np.int32)]
