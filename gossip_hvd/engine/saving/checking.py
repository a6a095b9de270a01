"""Takes the entries of a saved state, which may be damaged: each has its type, or is refused."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

import numpy as np

from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.errors import CheckpointError

LARGEST = 1 << 53
"""Integers in a state must be smaller; no real round, seed or period is as large."""


def take(plain: Mapping[str, Any], key: str, kind: Any) -> Any:
    """An entry of this type."""
    if key not in plain:
        raise CheckpointError(f"the saved state has no {key!r}: it is damaged, or none of ours.")
    value = plain[key]
    if not isinstance(value, kind) or (kind is int and isinstance(value, bool)):
        raise CheckpointError(f"the saved {key} is a {kind_of(value)}, not a {kind.__name__}.")
    return value


def require_same(plain: Mapping[str, Any], expected: Mapping[str, Any], differs: str) -> None:
    """Raise an error, with the text ``differs``, if a value is not the expected one."""
    for key, value in expected.items():
        there, here = _text(take(plain, key, object)), _text(value)
        if there != here:
            raise CheckpointError(differs.format(key=key, there=there[:300], here=here[:300]))


def as_bytes(value: Any, nbytes: int, where: str) -> Bytes:
    """The value, if it is an array of so many bytes."""
    if not isinstance(value, np.ndarray) or value.dtype != np.uint8 or value.shape != (nbytes,):
        shape = getattr(value, "shape", "")
        raise CheckpointError(
            f"the saved {where} is a {kind_of(value)} {shape}, expected {nbytes} bytes."
        )
    return value


def number_or_none(plain: Mapping[str, Any], key: str) -> float | None:
    """An entry that is a number, or None."""
    value = take(plain, key, object)
    if value is None:
        return None
    if not is_number(value):
        raise CheckpointError(f"the saved {key} is a {kind_of(value)}, not a number.")
    return float(value)


def is_number(value: Any) -> bool:
    """Whether a value is a float, or a whole number that a float can hold."""
    if isinstance(value, int) and not isinstance(value, bool):
        return abs(value) < LARGEST
    return isinstance(value, float)


def kind_of(value: Any) -> str:
    """The name of a value's type."""
    return type(value).__name__


def fingerprint(layout: Layout) -> str:
    """A text that is equal for models with equal tensors and equal segments.

    It ignores names, since Keras numbers the layers of all models of a process consecutively.
    """
    fields = [(f.dtype, f.size) for f in layout.fields]
    spans = [(s.start, s.stop) for s in layout.segments]
    digest = hashlib.sha256(json.dumps([fields, layout.offsets, spans]).encode()).hexdigest()
    return (
        f"{len(layout.fields)} parameters, {len(layout.segments)} segments, {layout.nbytes} bytes, "
        f"{digest[:16]}"
    )


def _text(value: Any) -> str:
    """A text that is equal for values that differ only as JSON changes keys and lists."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{k}: {_text(v)}" for k, v in value.items())) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_text, value)) + "]"
    return repr(value)
