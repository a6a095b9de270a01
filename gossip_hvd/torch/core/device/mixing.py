"""Launches the kernels that mix or average a batch on a GPU; call them in queued work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import triton.language as tl

from gossip_hvd.buffer.device import Terms
from gossip_hvd.buffer.mixing import Array, dtype_of, name_of
from gossip_hvd.torch.core.device import kernels

Upload = Callable[[Sequence[Array]], torch.Tensor]
"""Copies arrays of one dtype to the GPU, end to end."""

Parts = Sequence[tuple[int, torch.Tensor]]
"""Flat views of x, each with its index in the batch."""


class Mixer:
    """The arithmetic of ``buffer/mixing.py`` for one batch, by one launch for each peer.

    Args:
        dtype: the name of the dtype of x.
        upload: to the GPU.
        parts: of x; a batch of which only the ``difference`` is wanted has none.
        clamps: whether negative results become zero.
    """

    def __init__(
        self, dtype: str, upload: Upload, parts: Parts = (), *, clamps: bool = False
    ) -> None:
        self._bound = kernels.ZERO if clamps else kernels.UNBOUNDED
        self._dtype, self._upload, self._parts = dtype, upload, parts
        self._wide = "float64" if dtype == "float64" else "float32"

    def mix(self, sent: torch.Tensor | None, terms: Terms, *, predicted: bool) -> torch.Tensor:
        """See ``Device.mix``; returns a number that is finite if all results are."""
        form = kernels.PREDICTED if predicted else kernels.DIFFERENCES
        table = self._table_of_parts()
        total = self._sum_for(terms, table) if terms[1:] else table
        self._add_terms(table, kernels.WEIGHTED if sent is None else form, sent, terms, total)
        return _verdict(table)

    def difference(self, sent: torch.Tensor, terms: Terms) -> tuple[torch.Tensor, torch.Tensor]:
        """See ``Device.difference``."""
        table = _table(self._upload, [(0, 0, len(sent), 0)], 0)
        total = self._sum_for(terms, table)
        self._add_terms(table, kernels.CHANGE, sent, terms, total)
        return total, _verdict(table)

    def add(self, change: torch.Tensor, least: Array | None = None) -> torch.Tensor:
        """See ``Device.add``."""
        bounds = table = self._table_of_parts()
        bound = self._bound
        if least is not None:
            bounds, bound = self._upload([least]), kernels.BY_ROW
        self._launch(table, [bounds, change, table], kernels.ADD, self._wide, bound)
        return _verdict(table)

    def extend_step(self, sent: torch.Tensor, factor: float) -> None:
        """See ``Device.extend_step``."""
        table, wire = self._table_of_parts(), str(sent.dtype).removeprefix("torch.")
        self._launch(table, [table, sent, table], kernels.EXTEND, wire, kernels.UNBOUNDED, factor)

    def _add_terms(
        self,
        table: torch.Tensor,
        form: Any,
        sent: torch.Tensor | None,
        terms: Terms,
        total: torch.Tensor,
    ) -> None:
        weights = [weight for weight, _ in terms]
        halves = self._dtype == "float32" and weights == [0.5]
        for i, (weight, values) in enumerate(terms):
            how = weight, 1.0 - sum(weights), (halves, i == 0, i == len(terms) - 1)
            arrays = [table if sent is None else sent, self._upload(values), total]
            self._launch(table, arrays, form, name_of(values[0].dtype), self._bound, *how)
            del arrays  # before the next peer's values are allocated

    def _launch(
        self,
        table: torch.Tensor,
        arrays: list[torch.Tensor],
        form: Any,
        wire: str,
        bound: Any,
        weight: float = 0.0,
        rest: float = 0.0,
        flags: tuple[bool, bool, bool] = (False, True, True),
    ) -> None:
        """See ``kernels.mix``; the table stands in for an array that is not used."""
        data = (array.view(torch.uint8) for array in arrays)
        kinds = form.value, *map(kernels.DTYPES.index, (self._dtype, wire))
        how = *map(kernels.float_argument, (weight, rest)), *map(int, flags), bound.value
        _launch_on(table, kernels.mix, *data, *kinds, *how, getattr(tl, self._wide))

    def _sum_for(self, terms: Terms, beside: torch.Tensor) -> torch.Tensor:
        size = sum(values.size for values in terms[0][1])
        return torch.empty(size, dtype=getattr(torch, self._wide), device=beside.device)

    def _table_of_parts(self) -> torch.Tensor:
        places = [(part.data_ptr(), start, len(part), 0) for start, part in self._parts]
        return _table(self._upload, places, dtype_of(self._dtype).itemsize)


def mean(
    upload: Upload,
    parts: Sequence[Parts],
    received: Sequence[Sequence[Array]],
    masses: Sequence[float],
) -> torch.Tensor:
    """See ``Device.mean``; ``parts`` has those of each chunk.

    The messages of a chunk are neighbours on the host. They stay so, which makes them one copy.
    """
    places, first, dtype = [], 0, received[0][0].dtype
    for of_chunk, values in zip(parts, received, strict=True):
        size = values[0].size
        places += [(part.data_ptr(), first + start, len(part), size) for start, part in of_chunk]
        first += len(values) * size
    table = _table(upload, places, dtype.itemsize)
    theirs = upload([one for values in received for one in values]).view(torch.uint8)
    how = upload([np.array(masses, np.float64)]), len(masses), kernels.DTYPES.index(name_of(dtype))
    _launch_on(table, kernels.mean, theirs, *how)
    return _verdict(table)


def _table(upload: Upload, places: Sequence[tuple[int, ...]], itemsize: int) -> torch.Tensor:
    """Cut each address, index, size and stride into the rows of a kernel's table."""
    whole, most = np.array(places, np.int64).reshape(-1, 4), kernels.STRETCH.value
    counts = -(-whole[:, 2] // most)
    before = most * (np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts))
    rows = whole.repeat(counts, 0) + before[:, None] * np.array([itemsize, 1, -1, 0])
    rows[:, 2] = np.minimum(rows[:, 2], most)
    return upload([np.append(np.int64(0), rows)])


def _launch_on(table: torch.Tensor, kernel: Any, *arguments: Any) -> None:
    if rows := len(table) // 4:
        kernels.launch(kernel, rows, kernels.STRETCH, table, *arguments)


def _verdict(table: torch.Tensor) -> torch.Tensor:
    return table[:1].view(torch.float64).to("cpu", non_blocking=True)
