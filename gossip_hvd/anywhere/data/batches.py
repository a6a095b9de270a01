"""Counts, selects and hashes the rows of a batch, which is any nesting of tensors and lists."""

from __future__ import annotations

import copy
import dataclasses
import zlib
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from typing import Any

import numpy as np
import torch

IGNORED = -100
"""The label of a token that does not count in a loss."""

HASHED_INTEGERS, HASHED_FLOATS = 256, 16
"""Values of a field that are hashed. Floats are few and rounded, since processors differ."""


def rows_in(batch: Any) -> int | None:
    """Return the length that all fields of a batch have; None if they differ, or are unknown."""
    lengths = {len(field) if _has_rows(field) else None for field in _fields_of(batch)}
    return lengths.pop() if len(lengths) == 1 else None


def is_time_first(batch: Any, batch_size: int) -> bool:
    """Return whether a field has the batch size in its second dimension, but not in its first."""
    shapes = (list(getattr(field, "shape", [])) for field in _fields_of(batch))
    return any(len(shape) > 1 and shape[0] != batch_size == shape[1] for shape in shapes)


def select_rows(batch: Any, rows: Sequence[int]) -> Any:
    """Return a batch of the same form with these rows only."""

    def select(field: Any) -> Any:
        if isinstance(field, list | tuple):
            return type(field)(field[row] for row in rows)
        return field[list(rows)]

    return _map_fields(select, batch)


def tokens_in(batch: Any) -> int | None:
    """Return how many labels count in the loss, if the batch has Hugging Face's form."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, torch.Tensor) or labels.is_floating_point():
        return None
    counted = labels != IGNORED
    inputs = batch.get("input_ids")
    is_alike = isinstance(inputs, torch.Tensor) and inputs.shape == labels.shape
    if is_alike and torch.equal(inputs[counted], labels[counted]):
        counted = counted[..., 1:]  # A causal model predicts each token but the first.
    return int(counted.sum())


def hash_fields(batch: Any) -> list[int]:
    """Return a hash of some values of each field, and further ones that change less easily.

    For tokens that is a hash of each row's start. For floats it is one of the place of the largest
    value, which rounding errors rarely move.
    """
    parts = []
    for field in _fields_of(batch):
        parts.append(field)
        if isinstance(field, torch.Tensor) and field.ndim == 2 and not field.is_floating_point():
            parts.append(field[:, :2])
        elif _has_floats(field):
            parts.append(_spread_over(field, HASHED_INTEGERS).float().argmax())
    parts = parts or [[*_fields_of(batch, with_settings=True)]]  # such as dictionaries of strings
    return [zlib.crc32(_sample_of(part)) for part in parts]


def _sample_of(field: Any) -> bytes:
    if isinstance(field, np.ndarray) and field.dtype.kind in "biuf":
        field = torch.tensor(field, device="cpu")
    if isinstance(field, list | tuple):
        return repr([one for one in field if isinstance(one, str | int)]).encode()
    if not isinstance(field, torch.Tensor) or field.layout != torch.strided:
        return b""
    if field.is_floating_point():
        return repr(_spread_over(field, HASHED_FLOATS).bfloat16().tolist()).encode()
    return repr(_spread_over(field, HASHED_INTEGERS).tolist()).encode()


def _has_floats(field: Any) -> bool:
    is_dense = isinstance(field, torch.Tensor) and field.layout == torch.strided
    return is_dense and field.is_floating_point() and field.numel() > 0


def _spread_over(field: torch.Tensor, count: int) -> torch.Tensor:
    flat = field.detach().reshape(-1)
    return flat[:: len(flat) // count | 1].cpu()  # An odd stride meets all columns.


def _has_rows(field: Any) -> bool:
    is_array = isinstance(field, torch.Tensor | np.ndarray)
    return is_array or isinstance(field, list | tuple)


def _is_setting(value: Any) -> bool:
    """Return whether this value describes the whole batch, and stays as it is."""
    is_scalar = isinstance(value, torch.Tensor | np.ndarray) and not value.ndim
    return is_scalar or value is None or isinstance(value, str | int | float)


def _is_container(value: Any) -> bool:
    """A list of plain values has one for each row; other lists hold several fields."""
    return isinstance(value, list | tuple) and not all(map(_is_setting, value))


def _fields_of(batch: Any, *, with_settings: bool = False) -> Iterator[Any]:
    batch = _attributes_of(batch) or batch
    if isinstance(batch, Mapping):
        for key in sorted(batch, key=str):
            yield from _fields_of(batch[key], with_settings=with_settings)
    elif _is_container(batch):
        for part in batch:
            yield from _fields_of(part, with_settings=with_settings)
    elif with_settings or not _is_setting(batch):
        yield batch


def _attributes_of(batch: Any) -> dict[str, Any]:
    """Return the fields of a dataclass; none for other values."""
    fields = dataclasses.fields(batch) if dataclasses.is_dataclass(batch) else ()
    return {field.name: getattr(batch, field.name, None) for field in fields}


def _map_fields(change: Callable[[Any], Any], batch: Any) -> Any:
    if isinstance(batch, Mapping):
        changed = copy.copy(batch) if isinstance(batch, MutableMapping) else {}
        changed.update({key: _map_fields(change, part) for key, part in batch.items()})
        return changed
    if attributes := _attributes_of(batch):
        changed = copy.copy(batch)
        for name, part in attributes.items():
            object.__setattr__(changed, name, _map_fields(change, part))  # It may be frozen.
        return changed
    if _is_container(batch):
        parts = [_map_fields(change, part) for part in batch]
        return batch._make(parts) if hasattr(batch, "_make") else type(batch)(parts)
    return batch if _is_setting(batch) else change(batch)
