"""Sparse gradients of a node: the rows of all its ranks, those of one index added up."""

from __future__ import annotations

from functools import cache
from importlib import import_module
from math import prod
from typing import Any

import torch

from gossip_hvd.collectives.counting import warn_before_gathering
from gossip_hvd.torch.core.operations.backend import countable, horovod, on_supported_device

DENSE = 1
"""The kind of a dense gradient; see ``kind_of``."""

REPEATED, RECOUNT = 1 / 4, 32
"""Rows are coalesced if this part of them repeats an index; otherwise only every so often."""


class RowGather:
    """Gathers the rows of one parameter's sparse gradient from all ranks.

    To coalesce rows, that is to add those of one index, saves bytes where many repeat, as words of
    a text do. Where few do it only takes time, and a changing number of rows keeps the gather
    out of Horovod's cache.
    """

    def __init__(self) -> None:
        self._gathers, self._has_repeats = 0, False

    def begin(
        self, gradient: torch.Tensor, name: str, process_set: Any, *, may_meet_join: bool
    ) -> Any:
        """Begin to gather the rows of every rank, and return the handle.

        Args:
            gradient: sparse, in coordinates.
            name: matches ranks.
            process_set: the backend's.
            may_meet_join: see ``Reducers.may_meet_join``.
        """
        if count := gradient._nnz():
            if self._has_repeats or self._gathers % RECOUNT == 0:
                gradient = gradient.coalesce()
                self._has_repeats = gradient._nnz() < (1 - REPEATED) * count
            self._gathers += 1
        rows = _packed_rows(on_supported_device(gradient))
        if may_meet_join:
            return _handles().begin("allgather", [rows], f"{name}.rows", process_set)
        countable(rows, "the gradient of", name, rows=True)
        warn_before_gathering(f"the gradient of {name!r}", rows.numel(), len(process_set.ranks))
        return horovod.allgather_async(rows, name=f"{name}.rows", process_set=process_set)


@cache
def _handles() -> Any:
    """Import the module of Horovod's operations, which a job without Horovod cannot do."""
    return import_module("gossip_hvd.torch.core.operations.handles")


def _packed_rows(gradient: torch.Tensor) -> torch.Tensor:
    """Return each row as the bits of its indices and then of its values, for one operation."""
    parts, count = (gradient._indices().t(), gradient._values()), gradient._nnz()
    word, *widths = _row_format(gradient)
    words = [_cast_bits(part, word, (count, n)) for part, n in zip(parts, widths, strict=True)]
    rows, more = torch.cat(words, dim=1), gradient.sparse_dim() - 1
    # With further dimensions of length 1, rows of equal width and other formats do not match.
    return rows.view(*rows.shape, *[1] * more) if more else rows


def added(rows: torch.Tensor, divisor: int, own: torch.Tensor) -> torch.Tensor:
    """Return the sum of the gathered rows, divided, as a gradient like this rank's ``own``."""
    countable(rows, "the node's sparse gradient of shape", own.shape, rows=True)
    (_, cut, _), dims, count = _row_format(own), own.sparse_dim(), rows.shape[0]
    indices = _cast_bits(rows[:, :cut], torch.int64, (count, dims))
    values = _cast_bits(rows[:, cut:], own.dtype, (count, *own.shape[dims:]))
    total = torch.sparse_coo_tensor(
        indices.t(), values.div_(divisor), own.shape, device=own.device, check_invariants=False
    )
    return total.coalesce()


def _row_format(gradient: torch.Tensor) -> tuple[torch.dtype, int, int]:
    """Return the dtype in which a row travels, and its elements for indices and for values."""
    dims = gradient.sparse_dim()
    nbytes = prod(gradient.shape[dims:]) * gradient.element_size()
    return (torch.uint8, 8 * dims, nbytes) if nbytes % 4 else (torch.int32, 2 * dims, nbytes // 4)


def _cast_bits(tensor: torch.Tensor, dtype: torch.dtype, shape: tuple[int, ...]) -> torch.Tensor:
    """Return a copy of a tensor's bits with another dtype and shape."""
    copy = tensor.clone(memory_format=torch.contiguous_format)
    return copy.view(-1).view(dtype).view(shape)


def nothing(parameter: torch.Tensor, dims: int) -> torch.Tensor:
    """A gradient of zero: no rows.

    Args:
        parameter: whose gradient.
        dims: how many of its dimensions are sparse.
    """
    indices = torch.empty(dims, 0, dtype=torch.long, device=parameter.device)
    values = torch.empty(0, *parameter.shape[dims:], dtype=parameter.dtype, device=parameter.device)
    return torch.sparse_coo_tensor(
        indices, values, parameter.shape, device=parameter.device, check_invariants=False
    ).coalesce()


def kind_of(gradient: torch.Tensor | None) -> int:
    """0 for none, ``DENSE``, or ``DENSE`` and the number of sparse dimensions."""
    if gradient is None:
        return 0
    return DENSE + (gradient.sparse_dim() if gradient.is_sparse else 0)


def is_zero(gradient: torch.Tensor) -> bool:
    """Whether all its elements are zero."""
    values = gradient.coalesce().values() if gradient.is_sparse else gradient
    return not values.any()
