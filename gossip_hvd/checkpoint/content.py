"""What the ranks of a node save, and where it lies in their file.

The header has a text for each rank: its tree, and the names of the tree's tensors. A header has a
largest size, so a long tree is a tensor of JSON, and ``{"json": number}`` stands in its place.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from gossip_hvd import json_values
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.checkpoint import tensors
from gossip_hvd.checkpoint.folder import Reader
from gossip_hvd.checkpoint.state_tree import tensors_in, unflatten
from gossip_hvd.checkpoint.tensors import Header, TensorKind
from gossip_hvd.checkpoint.value_types import COMMON, Kinds
from gossip_hvd.errors import CheckpointError

LONGEST_TREE = 1 << 16
"""The most bytes of a tree in a header."""


@dataclass(frozen=True)
class Tensor:
    """A tensor of any framework.

    Attributes:
        kind: its dtype and shape.
        data: the bytes of its values.
    """

    kind: TensorKind
    data: Bytes


@dataclass(frozen=True)
class Content:
    """What one rank saves.

    Attributes:
        tree: the first result of ``state_tree.flatten``.
        names: the names of the tree's tensors, by their number.
        tensors: the tensors, by their number.
        make: converts a tensor to the framework's type.
        kinds: how all other values were converted; see ``state_tree``.
    """

    tree: Any
    names: Sequence[str]
    tensors: Sequence[Tensor]
    make: Callable[[Tensor], Any] = lambda tensor: tensor
    kinds: Kinds = COMMON

    def for_header(self) -> Content:
        """The same, with a tree that is short enough for a header."""
        text = np.frombuffer(json.dumps(self.tree).encode(), np.uint8)
        if text.size <= LONGEST_TREE:
            return self
        return replace(
            self,
            tree={"json": len(self.tensors)},
            names=[*self.names, "tree.json"],
            tensors=[*self.tensors, Tensor(TensorKind("U8", text.shape), text)],
        )

    def require_in(self, reader: Reader, place: int) -> None:
        """Make a state of the file as ``restore`` will, but with the tensors that are in memory.

        Raises:
            CheckpointError: if that fails, or the file has other tensors.
        """
        tree, names = parts(reader, place)
        if [reader.header.places[name].kind for name in names] != [t.kind for t in self.tensors]:
            raise CheckpointError("the file has other tensors than those that were written.")
        unflatten(tree, len(names), lambda i: self.make(self.tensors[i]), self.kinds)


def lay_out(ranks: Sequence[tuple[str, list[Any]]]) -> tuple[Header, list[dict[int, str]]]:
    """The header of a node's file, and the name of every tensor that each rank writes into it."""
    kinds: dict[str, TensorKind] = {}
    known: dict[tuple[str, TensorKind], str] = {}
    places: list[dict[int, str]] = []
    texts = {}
    for place, (tree, listed) in enumerate(ranks):
        used, own = [], {}
        for i, (name, dtype, shape, digest) in enumerate(listed):
            kind = TensorKind(dtype, tuple(shape))
            file_name = known.get((digest, kind)) if digest else None
            if file_name is None:
                file_name = name if place == 0 else f"rank{place}/{name}"
                while file_name in kinds:  # The keys 1 and "1" give equal names.
                    file_name += "'"
                kinds[file_name], own[i] = kind, file_name
                known[digest, kind] = file_name
            used.append(file_name)
        places.append(own)
        texts[f"rank{place}"] = f'{{"tree": {tree}, "tensors": {json.dumps(used)}}}'
    return tensors.lay_out(kinds.items(), texts), places


def read(reader: Reader, name: str) -> Tensor:
    """Read a tensor of a file."""
    return Tensor(reader.header.places[name].kind, reader.read(name))


def parts(reader: Reader, place: int) -> tuple[Any, list[str]]:
    """A rank's tree, and the names of its tensors in the file.

    Raises:
        CheckpointError: if the file is damaged.
    """
    try:
        entry = json_values.entries(json_values.parsed(reader.header.texts.get(f"rank{place}", "")))
        tree, listed = entry["tree"], json_values.items(entry["tensors"])
    except (KeyError, ValueError):
        raise CheckpointError(f"the file has no valid state of rank {place} of its node.") from None
    try:
        names = [json_values.text(name) for name in listed]
    except ValueError:
        names = [""]
    if not set(names) <= set(reader.header.places):
        raise CheckpointError(f"the file lacks tensors of rank {place} of its node.")
    if names and tree == {"json": len(names) - 1}:
        try:
            tree = json_values.parsed(reader.read(names[-1]).tobytes())
        except ValueError as error:
            raise CheckpointError(f"the state of rank {place} of its node is {error}.") from None
    tensors_in(tree, len(names))
    return tree, names
