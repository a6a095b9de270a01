"""Tells whether machines have the same data set, from its length and a few of its samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

from gossip_hvd.job.agreement import digest

Fingerprint = dict[str, Any]


def fingerprint_of(dataset: Any) -> Fingerprint:
    """Return a data set's ``"length"``, and a hash of its first, middle and last ``"samples"``.

    Either is None if it is unknown. The hash is unknown if reading the samples twice gives other
    values, as with random augmentation.
    """
    try:
        length = len(dataset)
    except (TypeError, NotImplementedError):
        return {"length": None, "samples": None}
    if not length or isinstance(dataset, IterableDataset):
        return {"length": length, "samples": None}
    places = sorted({0, length // 2, length - 1})
    with torch.random.fork_rng(devices=[]):
        first, second = (digest(_bytes_of([dataset[i] for i in places])) for _ in range(2))
    return {"length": length, "samples": first if first == second else None}


def is_same_data(fingerprints: Sequence[Fingerprint]) -> bool:
    """Return whether nothing in the fingerprints shows that the data sets differ."""
    hashes = {one["samples"] for one in fingerprints}
    return len({one["length"] for one in fingerprints}) == 1 and (
        len(hashes) == 1 or None in hashes
    )


def _bytes_of(value: Any) -> Iterator[bytes]:
    """Yield the numbers and texts in a sample. Floats are rounded, since processors differ."""
    if isinstance(value, torch.Tensor | np.ndarray):
        flat = value.reshape(-1)
        yield from _bytes_of(flat[:: max(1, len(flat) // 256)].tolist())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _bytes_of(value[key])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _bytes_of(item)
    elif isinstance(value, float):
        yield f"{value:.2g} ".encode()
    elif isinstance(value, str | bytes | int | np.integer):
        yield f"{value!s} ".encode(errors="replace")
