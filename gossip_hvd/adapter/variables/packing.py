"""Joins small gradients into flat tensors while a graph averages them, and splits them again.

Under ``method="auto"`` every tensor passes several conditions. For many small ones that would take
longer than their all-reduce.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol


class Pack(Protocol):
    """Some dense tensors of one dtype; ``fields`` are their ascending positions in the layout."""

    fields: tuple[int, ...]

    def join(self, tensors: Mapping[int, Any]) -> Any:
        """Return the flat tensor, given those of its fields."""

    def split(self, tensor: Any) -> dict[int, Any]:
        """Return the tensors of the fields, given the flat one."""


def packed(tensors: Mapping[int, Any], packs: Sequence[Pack]) -> dict[int, Any]:
    """Return the tensors by ascending position, with each pack in the place of its first field."""
    joined = {pack.fields[0]: pack.join(tensors) for pack in packs}
    inside = {i for pack in packs for i in pack.fields[1:]}
    return {i: joined.get(i, tensors[i]) for i in sorted(tensors) if i not in inside}


def unpacked(tensors: Mapping[int, Any], packs: Sequence[Pack]) -> dict[int, Any]:
    """Undo ``packed``, for those packs whose tensors are given."""
    found = dict(tensors)
    for pack in packs:
        if pack.fields[0] in tensors:
            found |= pack.split(tensors[pack.fields[0]])
    return dict(sorted(found.items()))
