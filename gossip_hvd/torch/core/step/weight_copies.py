"""Lets an optimizer's own copies of the weights travel and be mixed as further weights."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import numpy as np
import torch

from gossip_hvd.buffer import blocks
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.torch.core.device.tensor_memory import History, TorchMemory, field_of
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.step.examination import Examination


class WeightCopies:
    """The entries of an optimizer's state that its examination has found to be copies."""

    def __init__(self, optimizer: WrappedOptimizer, examination: Examination) -> None:
        self._optimizer, self._examination = optimizer, examination
        self._unseen = set(examination.named_copies)

    @property
    def keys(self) -> list[str]:
        """Those of all parameters."""
        return self._examination.copy_keys

    def of(self, parameters: Mapping[str, torch.Tensor]) -> dict[str, Copy]:
        """The copies of these parameters, by the names of their fields."""
        return {
            f"{name}[{key!r}]": Copy(self._optimizer, name, p, key)
            for name, p in parameters.items()
            for key in self._examination.copies.get(p, ())
        }

    def require_named(self) -> None:
        """After a step: refuse a key that the user has named, and the optimizer does not have."""
        if not self._unseen:
            return
        kept = {key for state in self._optimizer.itself.state.values() for key in state}
        self._unseen -= kept
        if self._unseen:
            raise ConfigError(
                f"weight_copies: after a step optimizer.state[parameter] has no "
                f"{min(self._unseen)!r}; its keys are {sorted(kept)}."
            )


class Copy:
    """One entry of the state, which the optimizer may make late, replace, or convert when it loads.

    Attributes:
        name, parameter: of which it is a copy.
        tensor: stands for the entry in rounds, with at least 32 bits; it has the entry's own memory
            if it can, and the parameter's values while there is no entry.
    """

    def __init__(
        self, optimizer: WrappedOptimizer, name: str, parameter: torch.Tensor, key: str
    ) -> None:
        self._optimizer, self.name, self.parameter, self._key = optimizer, name, parameter, key
        dtype = torch.promote_types(parameter.dtype, torch.float32)
        self.tensor = torch.empty_like(parameter, dtype=dtype)

    def load(self) -> None:
        """Let ``tensor`` have the values of the entry."""
        entry = self._entry()
        source = self.parameter.detach() if entry is None else entry.reshape(self.tensor.shape)
        self.tensor.data = source.to(self.tensor, copy=entry is None)

    def save(self) -> None:
        """Let the entry have the values of ``tensor``."""
        entry = self._entry()
        if entry is not None and entry.data_ptr() != self.tensor.data_ptr():
            entry.copy_(self.tensor.reshape(entry.shape))

    def _entry(self) -> torch.Tensor | None:
        p = self.parameter
        entry = self._optimizer.state_of(p).get(self._key)
        if entry is None:
            return None
        if not isinstance(entry, torch.Tensor) or entry.numel() != p.numel():
            raise ConfigError(
                f"weight_copies: {self._key!r} in the optimizer's state of {self.name!r} is no "
                f"copy of it: expected a tensor of {p.numel()} elements."
            )
        # ``p.float()`` of float32 is the parameter itself, which must not be mixed twice.
        return None if entry.data_ptr() == p.data_ptr() else entry.detach()


class MemoryWithCopies(TorchMemory):
    """A ``TorchMemory`` some of whose weights are the tensors of ``copies``."""

    def __init__(
        self,
        layout: Layout,
        tensors: Sequence[torch.Tensor],
        slots: Iterable[str],
        history: History,
        copies: Iterable[Copy],
    ) -> None:
        self._copies = list(copies)
        super().__init__(layout, tensors, slots, history)

    def load(self, slots: Iterable[str]) -> None:
        """Look where the optimizer keeps its copies now."""
        slots = tuple(slots)
        for copy in self._copies if WEIGHTS in slots else ():
            copy.load()
        super().load(slots)

    def sample(self, places: Sequence[Array]) -> Array:
        """Zeros for the copies, which change with the optimizer's state and not with the model."""
        copies = {id(copy.tensor) for copy in self._copies}
        are_copies = [id(tensor) in copies for tensor in self._parameters]
        found = super().sample(places)
        found[np.repeat(are_copies, [some.size for some in places])] = 0
        return found

    def save(self, slots: Iterable[str]) -> None:
        """Give the optimizer its mixed copies."""
        slots = tuple(slots)
        super().save(slots)
        for copy in self._copies if WEIGHTS in slots else ():
            copy.save()


def with_copies(layout: Layout, copies: Mapping[str, Copy]) -> Layout:
    """The layout with a field for each copy."""
    return blocks.with_copies(layout, {field_of(n, c.tensor): c.name for n, c in copies.items()})
