"""Chooses a random sample of a data set's rows, if possible the same rows on every machine.

Two independent samples of a hundred rows out of a million have no row in common. So every row gets
a *key* that is known without reading it, and each machine takes the rows whose keys have the
smallest hashes, as MinHash does. A key is the row's file name or id, or else its position before a
split or shuffle. Keys only choose the rows: with useless ones, the sample is still a random one.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import ConcatDataset, Dataset, Subset

from gossip_hvd.seeded_random import GAMMA, mix_in_place

Keys = NDArray[np.uint64]

MOST_KEYS = 2**21
"""In a larger data set, only about so many random positions are candidates for the sample."""

WRAPPERS = 4
"""Names are looked for through so many data sets that wrap each other."""

FIELDS = 4
"""In a list of dictionaries, names are looked for in so many texts of each."""

TRIED_NAMES, BYTES_OF_NAME = 256, 200
"""So many values of a column show whether it tells rows apart; a larger value is no name."""


def choose_rows(dataset: Any, count: int) -> tuple[NDArray[np.int64], Keys]:
    """Return the positions and hashed keys of so many rows; each prefix is a random sample too."""
    length = len(dataset)
    if length > MOST_KEYS:
        drawn = np.random.RandomState(0).randint(
            2 ** length.bit_length(), size=MOST_KEYS, dtype="i8"
        )
        positions = drawn[drawn < length]
        hashes = _mix(positions.astype(np.uint64))
    else:
        positions = np.arange(length)
        hashes = _mix(_keys_of(dataset, WRAPPERS))
    order = np.argsort(hashes, kind="stable")
    _, firsts = np.unique(positions[order[: 2 * count]], return_index=True)
    chosen = order[np.sort(firsts)[:count]]
    return positions[chosen], hashes[chosen]


def _keys_of(dataset: Any, depth: int) -> Keys:
    length = len(dataset)
    with suppress(Exception):  # The attributes of a program's class may be anything.
        if depth and (keys := _stored_keys(dataset, depth - 1)) is not None and len(keys) == length:
            return keys
    return _keys_by_position(length)


def _keys_by_position(length: int) -> Keys:
    """The second half counts from the end, so that rows which a copy lacks move at most half."""
    positions = np.arange(length)
    return np.where(2 * positions < length, positions, positions - length).astype(np.uint64)


def _stored_keys(dataset: Any, depth: int) -> Keys | None:
    """Return the keys that follow from what a data set holds; None if it holds nothing of use."""
    if isinstance(dataset, Subset):
        indices = np.asarray(dataset.indices)
        is_huge = len(dataset.dataset) > MOST_KEYS  # type: ignore[arg-type]
        return indices.astype(np.uint64) if is_huge else _keys_of(dataset.dataset, depth)[indices]
    if isinstance(dataset, ConcatDataset):
        parts = [_keys_of(part, depth) for part in dataset.datasets]
        return np.concatenate([_mix(keys) + np.uint64(n) for n, keys in enumerate(parts)])
    if hasattr(dataset, "column_names"):
        return _keys_of_arrow_table(dataset)
    attributes = vars(dataset).values()
    columns = [column for one in attributes for column in _columns_in(one, len(dataset))]
    if (keys := _best_keys(columns)) is not None:
        return keys
    wrapped = (
        one for one in attributes if isinstance(one, Dataset) or hasattr(one, "column_names")
    )
    return next((_keys_of(one, depth) for one in wrapped if len(one) == len(dataset)), None)


def _keys_of_arrow_table(dataset: Any) -> Keys | None:
    """Hugging Face's data sets keep their table after a split, with the indices of their rows."""
    table = dataset.data.table
    indices = None if dataset._indices is None else dataset._indices.column(0).to_numpy()
    if len(table) > MOST_KEYS:
        return None if indices is None else indices.astype(np.uint64)
    columns = [
        column.to_numpy()
        for column in table.flatten().columns  # An image is a pair of its bytes and its path.
        if f"{column.type}".endswith(("string", "int32", "int64"))
        and column.nbytes <= BYTES_OF_NAME * len(table)
    ]
    keys = _best_keys(columns)
    if keys is None:
        keys = _keys_by_position(len(table))
    return keys if indices is None else keys[indices]


def _columns_in(value: Any, length: int) -> Iterator[Any]:
    """Yield the sequences with an entry for each row that a list, array or data frame has."""
    if isinstance(value, list | tuple) and len(value) == length:
        if isinstance(value[0], list | tuple):  # such as pairs of a path and a label
            yield [entry[0] for entry in value]
        elif isinstance(value[0], dict):
            names = [name for name, field in value[0].items() if isinstance(field, str | PurePath)]
            yield from ([entry[name] for entry in value] for name in names[:FIELDS])
        else:
            yield value
    elif getattr(value, "shape", ())[:1] != (length,):
        return
    elif hasattr(value, "columns"):
        yield from (value[name].to_numpy() for name in value.columns)
    elif len(value.shape) == 1:
        yield value.cpu().numpy() if isinstance(value, torch.Tensor) else np.asarray(value)


def _best_keys(columns: list[Any]) -> Keys | None:
    """Take the first column of distinct names, or else of distinct integers."""
    for kind in (str | PurePath, int | np.integer):
        for column in columns:
            if not isinstance(column[0], kind):
                continue
            tried = column[:: len(column) // TRIED_NAMES + 1]
            if len({*map(_hash_name, tried)}) < 0.9 * len(tried):
                continue
            if isinstance(column[0], int | np.integer):
                return np.asarray(column).astype(np.uint64)
            return np.fromiter(map(_hash_name, column), np.uint64, len(column))
    return None


def _hash_name(name: object) -> int:
    """Leave out the folder of a path, which may differ between machines."""
    return zlib.crc32(f"{name}"[-BYTES_OF_NAME:].rpartition("/")[2].encode(errors="replace"))


def _mix(keys: Keys) -> Keys:
    """Hash each key by SplitMix64."""
    return mix_in_place(keys + np.uint64(GAMMA))
