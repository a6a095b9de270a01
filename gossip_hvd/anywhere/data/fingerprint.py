"""Tells whether machines have the same data set, from its length and a few of its samples.

Integers and texts are compared by a hash. Floats are compared with a tolerance, because processors
round differently: a hash of rounded floats differs whenever one of them lies near a boundary.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Dataset, IterableDataset

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import digest

Fingerprint = dict[str, Any]

VALUES_OF_ARRAY, FLOATS_OF_SAMPLE = 256, 1024
"""About so many values of each array are read, and at most so many floats of a sample are sent."""

RELATIVE_TOLERANCE, SPREAD_TOLERANCE = 0.01, 0.05
"""A rounding error is within these fractions of the value, and of its range over the samples."""

NOISE = 1e-6
"""A difference within this fraction of a typical value is always a rounding error."""

OUTLIERS = 0.25
"""The share of unequal values that may exceed the tolerance, as logarithms of tiny powers do."""


def fingerprint_of(dataset: Any) -> Fingerprint:
    """Return a data set's ``"length"``, and describe its first, middle and last sample.

    ``"samples"`` is a hash of all but their floats, which are in ``"floats"``. ``"labels"`` is a
    hash of their single integers and texts. Each is None or absent if reading the samples twice
    gives other values, as with random augmentation, which usually leaves the labels alone.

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
    found: Fingerprint = {"length": length, "samples": None}
    for describe in (_describe_values, _describe_labels):
        first, second = map(describe, readings)
        if first == second:
            found |= first
    return found


def is_same_data(fingerprints: Sequence[Fingerprint]) -> bool:
    """Return whether nothing in the fingerprints shows that the data sets differ."""
    parts = [one.get("parts", {}) for one in fingerprints]
    if any(one.keys() != parts[0].keys() for one in parts):
        return False
    if not all(is_same_data([one[name] for one in parts]) for name in parts[0]):
        return False
    floats = [one["floats"] for one in fingerprints if one.get("floats")]
    if len(floats) == len(fingerprints) and not all(_is_close(floats[0], one) for one in floats):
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


def _describe_labels(samples: list[Any]) -> Fingerprint:
    """Hash those fields of the samples that are a single integer or a text."""
    labels = []
    for sample in samples:
        fields = sample.values() if isinstance(sample, Mapping) else sample
        for field in fields if isinstance(sample, Mapping | list | tuple) else ():
            is_scalar = isinstance(field, torch.Tensor | np.generic) and not field.ndim
            if isinstance(value := field.item() if is_scalar else field, int | str):
                labels.append(value)
    return {"labels": _hash(labels)}


def _describe_values(samples: list[Any]) -> Fingerprint:
    """Encode each sample's floats, and hash the rest with the places of the floats."""
    exact: list[object] = []
    rows = []
    for sample in samples:
        values = [*_values_of(sample)]
        exact += ["float" if isinstance(value, float) else value for value in values]
        floats = [value for value in values if isinstance(value, float)]
        stride = len(floats) // FLOATS_OF_SAMPLE + 1
        finite = np.nan_to_num(floats[::stride]).clip(-1e38, 1e38)
        rows.append(base64.b64encode(finite.astype("<f4").tobytes()).decode())
    return {"samples": _hash(exact), "floats": rows}


def _hash(values: Sequence[object]) -> str:
    return digest(f"{value!s} ".encode(errors="replace") for value in values)


def _values_of(value: Any) -> Iterator[object]:
    """Yield the numbers and texts in a sample."""
    if isinstance(value, torch.Tensor | np.ndarray):
        flat = value.reshape(-1)
        stride = len(flat) // VALUES_OF_ARRAY | 1  # An odd stride meets all columns.
        yield from _values_of(flat[::stride].tolist())
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _values_of(value[key])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _values_of(item)
    elif isinstance(value, float | np.floating):
        yield float(value)
    elif isinstance(value, str | bytes | int | np.integer):
        yield value


def _is_close(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return whether the floats of two machines' samples differ only by rounding."""
    if first == second:
        return True
    ours = _decode(first)
    theirs = _decode(second)
    if ours.shape != theirs.shape:
        return False
    sizes = np.abs(ours)
    tolerance = np.minimum(RELATIVE_TOLERANCE * sizes, SPREAD_TOLERANCE * np.ptp(ours, axis=0))
    tolerance += NOISE * np.maximum(sizes, np.median(np.unique(sizes)))
    errors = np.abs(ours - theirs)
    # Equal pairs count once, so that padding cannot outvote the data.
    pairs = np.stack([ours, theirs], axis=-1)
    unequal = np.unique(pairs[errors > 0], axis=0)
    outliers = np.unique(pairs[errors > tolerance], axis=0)
    return len(outliers) <= OUTLIERS * len(unequal)


def _decode(rows: Sequence[str]) -> NDArray[np.float64]:
    """Return a matrix with a row for each sample; shorter samples are repeated to fill theirs."""
    arrays = [np.frombuffer(base64.b64decode(row), "<f4") for row in rows]
    width = max(map(len, arrays))
    return np.array([np.resize(array, width) for array in arrays], np.float64)
