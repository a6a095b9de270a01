"""Reads a few values of each of many tensors on a GPU by one kernel; call it in queued work."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from gossip_hvd.buffer.mixing import Array, dtype_of
from gossip_hvd.torch.core.device import kernels
from gossip_hvd.torch.core.device.mixing import Upload
from gossip_hvd.torch.core.device.mixing_check import Queue


def table_of(addresses: Sequence[int], dtypes: Sequence[str], places: Sequence[Array]) -> Array:
    """Return the table of ``gather``, for these indices of the tensors at these addresses."""
    tensors = zip(addresses, dtypes, places, strict=True)
    of_values = np.concatenate([at + dtype_of(name).itemsize * some for at, name, some in tensors])
    kinds = np.repeat([*map(kernels.DTYPES.index, dtypes)], [*map(len, places)])
    return np.stack([of_values, kinds], axis=1).ravel()


def gather(table: torch.Tensor) -> torch.Tensor:
    """Return in float32 the values that a table on the GPU names."""
    found = torch.empty(len(table) // 2, dtype=torch.float32, device=table.device)
    kernels.launch(kernels.gather, len(found), kernels.SINGLE, table, found)
    return found


def first_difference(dtype: str, upload: Upload, queue: Queue) -> str:
    """Say so if the kernel reads other values than the host does; otherwise return nothing."""
    values, places = np.linspace(-3, 5, 40).astype(dtype_of(dtype)), np.array([39, 0, 7])

    def work() -> torch.Tensor:
        there = upload([values])
        table = upload([table_of([there.data_ptr()], [dtype], [places])])
        return gather(table).to("cpu", non_blocking=True)

    found = queue(work).wait().numpy()
    return "" if np.array_equal(found, values[places].astype(np.float32)) else "sampled weights"
