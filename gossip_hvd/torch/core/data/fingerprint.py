"""Tells whether machines have the same data set, from its length and a few of its samples."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import digest

Fingerprint = dict[str, Any]


def fingerprint_of(dataset: Any) -> Fingerprint:
    """Return a data set's ``"length"``, and hashes of its first, middle and last sample.

    ``"samples"`` covers all their values, and ``"labels"`` only single integers and texts. Each is
    None if it is unknown. A hash is unknown if reading the samples twice gives other values, as
    with random augmentation, which usually leaves the labels alone.

    A dictionary of data sets has their total length, and the fingerprint of each in ``"parts"``.
    """
    if _is_dictionary_of_data_sets(dataset):
        parts = {f"{name}": fingerprint_of(part) for name, part in dataset.items()}
        lengths = [part["length"] for part in parts.values()]
        total = None if None in lengths else sum(lengths)
        return {"length": total, "samples": None, "parts": parts}
    try:
        length = len(dataset)
    except (TypeError, NotImplementedError):
        return {"length": None, "samples": None}
    if not length or isinstance(dataset, IterableDataset):
        return {"length": length, "samples": None}
    places = sorted({0, length // 2, length - 1})
    try:
        with torch.random.fork_rng(devices=[]):
            readings = [[dataset[i] for i in places] for _ in range(2)]
    except Exception:  # Its sampler may use other keys than numbers.
        return {"length": length, "samples": None}
    found: Fingerprint = {"length": length}
    for name, parts_of in (("samples", _bytes_of), ("labels", _labels_of)):
        first, second = (digest(parts_of(reading)) for reading in readings)
        found[name] = first if first == second else None
    return found


def is_same_data(fingerprints: Sequence[Fingerprint]) -> bool:
    """Return whether nothing in the fingerprints shows that the data sets differ."""
    parts = [one.get("parts", {}) for one in fingerprints]
    if any(one.keys() != parts[0].keys() for one in parts):
        return False
    if not all(is_same_data([one[name] for one in parts]) for name in parts[0]):
        return False
    hashes = ({one.get(name) for one in fingerprints} for name in ("samples", "labels"))
    return len({one["length"] for one in fingerprints}) == 1 and all(
        len(found) == 1 or None in found for found in hashes
    )


def is_shared(kind: str, fingerprints: Sequence[Fingerprint], own_option: str) -> bool:
    """Return whether the machines have one data set, which they are to divide.

    Args:
        kind: the trainer's option ``data``: ``"shared"``, ``"own"`` or ``"auto"``.
        fingerprints: of all ranks.
        own_option: how the user says under this trainer that each machine has its own data.

    Raises:
        ConfigError: if data that are said to be shared differ in length.
    """
    lengths = [one["length"] for one in fingerprints]
    if kind == "shared" and len(set(lengths)) > 1:
        raise ConfigError(
            f"the machines are to divide one data set, but their ranks have {lengths} samples. "
            f"Give them the same data. If each has data of its own, use {own_option}."
        )
    return kind == "shared" or (kind == "auto" and is_same_data(fingerprints))


def _is_dictionary_of_data_sets(value: Any) -> bool:
    """Hugging Face's data sets have columns; a dictionary of samples is one data set itself."""
    if not (isinstance(value, Mapping) and value):
        return False
    return all(isinstance(one, Dataset) or hasattr(one, "column_names") for one in value.values())


def _labels_of(samples: list[Any]) -> Iterator[bytes]:
    """Yield those fields of the samples that are a single integer or a text."""
    for sample in samples:
        fields = sample.values() if isinstance(sample, Mapping) else sample
        for field in fields if isinstance(sample, Mapping | list | tuple) else ():
            is_scalar = isinstance(field, torch.Tensor | np.generic) and not field.ndim
            if isinstance(value := field.item() if is_scalar else field, int | str):
                yield from _bytes_of(value)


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
