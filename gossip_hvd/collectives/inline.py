"""Small operations, whose values travel inside the requests and responses.

An all-reduce or a broadcast of a few numbers costs one message to rank 0 and one back: rank 0 has
all values as soon as all ranks have asked, and its response holds the result.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from math import prod

import numpy as np

from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.collectives.arithmetic import combine, scale
from gossip_hvd.collectives.request import Request, Response, Shape

FEW = 1024
"""Largest operation that travels so, in bytes; messages stay far below MPI's eager limit."""


def nbytes(request: Request) -> tuple[int, ...]:
    """Bytes of each tensor of an operation."""
    return _nbytes(request.shapes, request.dtypes)


@lru_cache(maxsize=1024)
def _nbytes(shapes: tuple[Shape, ...], dtypes: tuple[str, ...]) -> tuple[int, ...]:
    each = zip(shapes, dtypes, strict=True)
    return tuple(prod(shape) * dtype_of(dtype).itemsize for shape, dtype in each)


def is_small(request: Request) -> bool:
    """Whether an operation's values travel in messages; the same on every rank."""
    return request.kind in ("allreduce", "broadcast") and 0 < sum(nbytes(request)) <= FEW


def packed(request: Request, inputs: Sequence[Array], rank: int) -> Request:
    """A request with this rank's values, if they travel with it."""
    if not is_small(request) or (request.kind == "broadcast" and request.root != rank):
        return request
    return request._replace(values=b"".join(array.tobytes() for array in inputs))


def answered(response: Response, requests: Mapping[int, Request], size: int) -> Response:
    """A response with the result, if all values have come with the requests.

    Args:
        response: to the operation, without a result.
        requests: by world rank; a rank that has joined has none.
        size: number of ranks of the process set, for means.
    """
    request = response.request
    if response.error or not is_small(request):
        return response
    if request.kind == "broadcast":
        return response._replace(values=requests[request.root].values)
    results = reduced(request, [requests[rank].values for rank in sorted(requests)], size)
    return response._replace(values=b"".join(one.tobytes() for one in results))


def reduced(request: Request, terms: Collection[bytes], size: int) -> list[Array]:
    """The flat results of a reduction over ``size`` ranks; a term has the bytes of all tensors."""
    results, start = [], 0
    for dtype, length in zip(request.dtypes, nbytes(request), strict=True):
        values = bytearray().join([memoryview(term)[start : start + length] for term in terms])
        every = np.frombuffer(values, dtype_of(dtype))
        scale(every, request.prescale)
        rows = list(every.reshape(len(terms), every.size // len(terms)))
        combine(request.op, rows, total := np.empty_like(rows[0]))
        scale(total, request.postscale, size if request.op == "average" else 1)
        results.append(total)
        start += length
    return results


def deliver(response: Response, outputs: Sequence[Array]) -> None:
    """Write the result of a response into the outputs of the request."""
    start = 0
    for target, length in zip(outputs, nbytes(response.request), strict=True):
        target[...] = np.frombuffer(response.values, target.dtype, target.size, start)
        start += length
