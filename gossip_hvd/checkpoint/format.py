"""``Format``: how the tensors and other values of a framework are saved and sent."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from gossip_hvd.checkpoint.content import Content, Tensor
from gossip_hvd.checkpoint.state_tree import Changed, flatten
from gossip_hvd.checkpoint.tensors import TensorKind
from gossip_hvd.checkpoint.value_types import COMMON, Kinds
from gossip_hvd.job.agreement import digest_of_array


@dataclass(frozen=True)
class Format:
    """How a framework's tensors become bytes, and bytes tensors.

    Attributes:
        tensors: the types that are tensors.
        to_saved: converts a tensor; its second argument is the tensor's place, for errors.
        from_saved: converts it back; the result may share its memory.
        kinds: how to convert all other types.
    """

    tensors: tuple[type, ...]
    to_saved: Callable[[Any, str], Tensor]
    from_saved: Callable[[Tensor], Any]
    kinds: Kinds = COMMON

    def kind_of(self, tensor: Any, name: str) -> TensorKind:
        """Return a tensor's dtype and shape. This and the next methods serve NumPy's arrays.

        Raises:
            CheckpointError: for a tensor that cannot be sent.
        """
        return self.to_saved(tensor, name).kind

    def has_values(self, tensor: Any) -> bool:
        """Whether the tensor's values are in memory, and not offloaded."""
        return True

    def digest_of(self, tensor: Any) -> str:
        """Return a hash of a tensor's values."""
        return digest_of_array(tensor)

    def group_of(self, name: str) -> str:
        """Return one text for the places of all tensors that must be read in the same step."""
        return name

    def content(self, state: Any, where: str = "", changed: Changed | None = None) -> Content:
        """Convert nested state to a tree and its tensors.

        Args:
            state: of a program.
            where: the name of the state, for errors.
            changed: see ``state_tree.flatten``.

        Raises:
            CheckpointError: names the place of the first value that cannot be saved.
        """
        tree, named = flatten(state, self.tensors, where, self.kinds, changed)
        tensors = [self.to_saved(one.tensor, one.name) for one in named]
        return Content(tree, [one.name for one in named], tensors, self.from_saved, self.kinds)
