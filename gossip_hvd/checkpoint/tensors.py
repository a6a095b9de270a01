"""The format of a file of named tensors: safetensors, so that other programs can read it too.

    8 bytes      N, little endian
    N bytes      JSON: {"__metadata__": {name: text}, name: {"dtype", "shape", "data_offsets"}}
    the rest     the tensors' bytes, without gaps, little endian

Every number in a header is checked before it is used. The format's own library writes a file from
one process that holds all tensors; here the ranks of a node write their parts at the same time.
Format: https://github.com/huggingface/safetensors#format.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from gossip_hvd.errors import CheckpointError

ITEMSIZE = {
    **dict.fromkeys(("BOOL", "U8", "I8", "F8_E4M3", "F8_E5M2"), 1),
    **dict.fromkeys(("I16", "U16", "F16", "BF16"), 2),
    **dict.fromkeys(("I32", "U32", "F32"), 4),
    **dict.fromkeys(("I64", "U64", "F64", "C64"), 8),
    "C128": 16,  # not of the format: see PAIRS
}
"""Bytes of an element, by safetensors' name of the dtype."""

LARGEST_HEADER = 100_000_000
MOST_DIMENSIONS = 64
METADATA = "__metadata__"

PAIRS = "complex128:"
"""A text with this before a tensor's name says that its pairs of F64 are complex numbers."""


@dataclass(frozen=True)
class TensorKind:
    """A tensor's dtype and shape.

    Attributes:
        dtype: safetensors' name of the dtype, from ``ITEMSIZE``.
        shape: number of elements in each dimension.
    """

    dtype: str
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        """Bytes of the values."""
        return math.prod(self.shape) * ITEMSIZE[self.dtype]


@dataclass(frozen=True)
class Place:
    """A tensor's place in a file.

    Attributes:
        kind: its dtype and shape.
        start: offset of its first byte in the file.
    """

    kind: TensorKind
    start: int


@dataclass(frozen=True)
class Header:
    """The part of a file before the tensors' values.

    Attributes:
        texts: the texts of ``__metadata__``, by name.
        places: the tensors' places by name, in the order of the file.
        data: the header's bytes, up to the first tensor.
        nbytes: bytes of the whole file.
    """

    texts: Mapping[str, str]
    places: Mapping[str, Place]
    data: bytes
    nbytes: int


def lay_out(kinds: Iterable[tuple[str, TensorKind]], texts: Mapping[str, str]) -> Header:
    """Make the header of a file that has these tensors one after the other, without gaps.

    Raises:
        CheckpointError: if the format allows no header that is so long.
    """
    entries: dict[str, Any] = {METADATA: dict(texts)}
    starts, end = {}, 0
    for name, kind in kinds:
        stop = end + kind.nbytes
        entries[name] = {
            "dtype": kind.dtype,
            "shape": list(kind.shape),
            "data_offsets": [end, stop],
        }
        if kind.dtype == "C128":
            entries[name] |= {"dtype": "F64", "shape": [*kind.shape, 2]}
            entries[METADATA][PAIRS + name] = "real, imaginary"
        starts[name] = Place(kind, end)
        end = stop
    text = json.dumps(entries).encode()
    text += b" " * (-len(text) % 8)
    if len(text) > LARGEST_HEADER:
        raise CheckpointError(
            f"the {len(starts)} tensors of this node need a header of {len(text)} bytes, and "
            f"safetensors allows {LARGEST_HEADER}: stack small tensors into larger ones."
        )
    data = len(text).to_bytes(8, "little") + text
    places = {name: Place(p.kind, p.start + len(data)) for name, p in starts.items()}
    return Header(dict(texts), places, data, len(data) + end)


def header_length(first: bytes, nbytes: int) -> int:
    """Bytes of a file's header.

    Args:
        first: the first 8 bytes of the file.
        nbytes: bytes of the whole file.

    Raises:
        CheckpointError: if the file is smaller than its header.
    """
    length = int.from_bytes(first, "little")
    # Version 1 wrote headers above LARGEST_HEADER too.
    if len(first) != 8 or length > nbytes - 8:
        raise CheckpointError(f"a file of {nbytes} bytes cannot have a header of {length}.")
    return 8 + length


def parse(data: bytes, nbytes: int) -> Header:
    """Read a file's header.

    Args:
        data: the first ``header_length`` bytes of the file.
        nbytes: bytes of the whole file.

    Raises:
        CheckpointError: if ``lay_out`` cannot have made this header.
    """
    try:
        entries = json.loads(data[8:].decode(), object_pairs_hook=_unique)
    except (ValueError, RecursionError) as error:
        raise CheckpointError(f"the header is no JSON: {error}.") from None
    if not isinstance(entries, dict):
        raise CheckpointError("the header is no dictionary.")
    texts = entries.pop(METADATA, {})
    if not isinstance(texts, dict) or not all(isinstance(t, str) for t in texts.values()):
        raise CheckpointError("the header's texts are damaged.")
    places, end = {}, len(data)
    for name, entry in entries.items():
        kind = _kind(entry)
        if PAIRS + name in texts:
            kind = TensorKind("C128", kind.shape[:-1])
        offsets = [end - len(data), end - len(data) + kind.nbytes]
        if entry["data_offsets"] != offsets:
            raise CheckpointError(f"the header's tensors leave gaps or overlap, at {name[:80]!r}.")
        places[name] = Place(kind, end)
        end += kind.nbytes
    if end != nbytes:
        raise CheckpointError(f"the header describes {end} bytes, but the file has {nbytes}.")
    return Header(texts, places, data, nbytes)


def _kind(entry: Any) -> TensorKind:
    if not isinstance(entry, dict) or set(entry) != {"dtype", "shape", "data_offsets"}:
        raise CheckpointError("the header has an entry that is not a tensor.")
    dtype, shape = entry["dtype"], entry["shape"]
    if not isinstance(dtype, str) or dtype not in ITEMSIZE:
        raise CheckpointError(f"the header has a tensor of dtype {str(dtype)[:40]!r}.")
    short = isinstance(shape, list) and len(shape) <= MOST_DIMENSIONS
    if not short or not all(type(n) is int and 0 <= n < 1 << 48 for n in shape):
        raise CheckpointError("the header has a tensor without a valid shape.")
    return TensorKind(dtype, tuple(shape))


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError("it has a name twice")
    return found
