"""Launches the kernel that mixes a batch on a GPU, once for each peer; call it in queued work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
import triton.language as tl

from gossip_hvd.buffer.device import Terms
from gossip_hvd.buffer.mixing import Array, name_of
from gossip_hvd.torch.core.device import kernels

Upload = Callable[[Sequence[Array]], torch.Tensor]
"""Copies arrays of one dtype to the GPU, end to end."""

Parts = Sequence[tuple[int, torch.Tensor]]
"""Flat views of x, each with its index in the batch."""


class Mixer:
    """The arithmetic of ``buffer/mixing.py`` for one batch.

    Args:
        dtype: the name of the dtype of x.
        upload: to the GPU.
        parts: of x; a batch of which only the ``difference`` is wanted has none.
        clamps: whether negative results become zero.
    """

    def __init__(
        self, dtype: str, upload: Upload, parts: Parts = (), *, clamps: bool = False
    ) -> None:
        self._clamps = clamps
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
        table = self._table([(0, 0, len(sent))], 0)
        total = self._sum_for(terms, table)
        self._add_terms(table, kernels.CHANGE, sent, terms, total)
        return total, _verdict(table)

    def add(self, change: torch.Tensor) -> torch.Tensor:
        """See ``Device.add``."""
        table = self._table_of_parts()
        self._launch(table, [table, change, table], kernels.ADD, self._wide, 0, 0, 0, 1, 1)
        return _verdict(table)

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
            factors = map(kernels.float_argument, (weight, 1.0 - sum(weights)))
            how = *factors, halves, i == 0, i == len(terms) - 1
            arrays = [table if sent is None else sent, self._upload(values), total]
            self._launch(table, arrays, form, name_of(values[0].dtype), *how)
            del arrays  # before the next peer's values are allocated

    def _launch(
        self, table: torch.Tensor, arrays: list[torch.Tensor], form: Any, wire: str, *how: int
    ) -> None:
        """The table stands in for an array that is not used."""
        data = table, *(array.view(torch.uint8) for array in arrays)
        kinds = form.value, *map(kernels.DTYPES.index, (self._dtype, wire))
        arguments = *data, *kinds, *map(int, (*how, self._clamps)), getattr(tl, self._wide)
        if rows := len(table) // 3:
            kernels.launch(kernels.mix, rows, kernels.STRETCH, *arguments)

    def _sum_for(self, terms: Terms, beside: torch.Tensor) -> torch.Tensor:
        size = sum(values.size for values in terms[0][1])
        return torch.empty(size, dtype=getattr(torch, self._wide), device=beside.device)

    def _table_of_parts(self) -> torch.Tensor:
        places = [(part.data_ptr(), start, len(part)) for start, part in self._parts]
        return self._table(places, self._parts[0][1].element_size() if places else 0)

    def _table(self, places: Sequence[tuple[int, int, int]], itemsize: int) -> torch.Tensor:
        """Cut each address, index and size into the rows of the kernel's table."""
        whole, most = np.array(places, np.int64).reshape(-1, 3), kernels.STRETCH.value
        counts = -(-whole[:, 2] // most)
        before = most * (np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts))
        rows = whole.repeat(counts, 0) + before[:, None] * np.array([itemsize, 1, -1])
        rows[:, 2] = np.minimum(rows[:, 2], most)
        return self._upload([np.append(np.int64(0), rows)])


def _verdict(table: torch.Tensor) -> torch.Tensor:
    return table[:1].view(torch.float64).to("cpu", non_blocking=True)
