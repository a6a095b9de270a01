"""Reads a few values of many tensors, with as few waits for a GPU as possible.

Every blocking copy makes the host wait until the GPU has done all that is queued. So indices stay
on their device from one sample to the next, values are selected there, and ``to_host`` copies all
that belong together at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray

from gossip_hvd.auto.sampling.samples import Floats
from gossip_hvd.buffer.sampling import places_in
from gossip_hvd.torch.core.operations.precision import host_float64

Places = NDArray[np.int64]


def select(tensors: Iterable[torch.Tensor | None], places: Places) -> list[torch.Tensor]:
    """Return some values of each tensor on its device; zeros for one that is missing or sparse.

    Args:
        tensors: of any shapes.
        places: for each tensor, a row of flat indices.
    """
    selected, all_places = [], places.tobytes()
    for i, tensor in enumerate(tensors):
        if tensor is None or tensor.layout != torch.strided:
            selected.append(torch.zeros(places.shape[1], device="cpu"))
            continue
        indices = _on_device(all_places, tensor.device).view(places.shape)[i]
        # ``torch.take`` is missing on Apple's GPUs.
        selected.append(tensor.detach().reshape(-1).index_select(0, indices))
    return selected


def to_host(tensors: Sequence[torch.Tensor]) -> list[Floats]:
    """Return flat real tensors as arrays, by one copy for each device."""
    groups: dict[torch.device, list[int]] = {}
    for i, tensor in enumerate(tensors):
        groups.setdefault(tensor.device, []).append(i)
    arrays: dict[int, Floats] = {}
    for members in groups.values():
        together = host_float64(torch.cat([tensors[i] for i in members]))
        parts = torch.split(together, [len(tensors[i]) for i in members])
        arrays.update(zip(members, (part.numpy() for part in parts), strict=True))
    return [arrays[i] for i in range(len(tensors))]


def weight_rows(tensors: Sequence[torch.Tensor]) -> Floats:
    """Return a row of a ``Sample`` for each tensor: some of its values, and its scaled sum."""
    places = np.stack([places_in(tensor.numel()) for tensor in tensors])
    sums = [one.sum(dtype=torch.promote_types(one.dtype, torch.float32))[None] for one in tensors]
    arrays = to_host([*select(tensors, places), *sums])
    values, totals = np.stack(arrays[: len(tensors)]), np.concatenate(arrays[len(tensors) :])
    return np.column_stack([values, totals / [tensor.numel() ** 0.5 for tensor in tensors]])


def used_rows(gradients: Sequence[torch.Tensor]) -> list[tuple[Places, Floats]]:
    """Return for each matrix the indices of its rows that are not zero, and their squared norms."""
    norms, stored = [], {}
    for i, gradient in enumerate(gradients):
        rows = gradient.detach()
        if rows.is_sparse:
            rows = rows.coalesce()
            rows, stored[i] = rows.values(), rows.indices()[0]
        norms.append(torch.linalg.vector_norm(rows if rows.dim() == 2 else rows[:, None], dim=1))
    indices = dict(zip(stored, to_host([*stored.values()]), strict=True))
    found = []
    for i, of_rows in enumerate(to_host(norms)):
        used = np.flatnonzero(of_rows)
        places = indices[i][used].astype(np.int64) if i in indices else used
        found.append((places, of_rows[used] ** 2))
    return found


@lru_cache(maxsize=32)
def _on_device(places: bytes, device: torch.device) -> torch.Tensor:
    """Return the indices with these bytes as a flat tensor."""
    return torch.from_numpy(np.frombuffer(places, np.int64).copy()).to(device)
