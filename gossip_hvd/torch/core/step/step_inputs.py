"""Finds the weights and the optimizer's state that the prediction of a bucket reads.

They are the same tensors in almost every step. So they are checked once, and later steps only
compare their identities and addresses.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import is_
from typing import Any, NamedTuple

import torch

from gossip_hvd.buffer.layout import Chunk
from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, whole
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.step.predicted_step import (
    Place,
    Run,
    Trained,
    addresses_of,
    is_elementwise,
    runs_of,
)

Found = dict[int, Trained]
"""By field, this rank's part of the weights and of their state."""


class _Checked(NamedTuple):
    """What was found for a bucket, and how a later step sees that it still holds.

    It keeps the objects and their memory alive, so no others can get their addresses.
    """

    found: Found
    objects: list[Any]
    tensors: list[torch.Tensor]
    addresses: bytes

    def holds_for(self, objects: list[Any]) -> bool:
        """Return whether these are the same objects, and the tensors have not moved."""
        are_same = len(objects) == len(self.objects) and all(map(is_, objects, self.objects))
        return are_same and self.addresses == addresses_of(self.tensors)


class StepInputs:
    """Looks up the tensors of one optimizer; ``parameters`` has that of each field.

    The state of an ``elementwise`` step must lie in memory as its parameter does.

    Attributes:
        found: during backward, the fields that have been looked up and can be predicted.
    """

    def __init__(
        self,
        optimizer: WrappedOptimizer,
        memory: TorchMemory,
        parameters: Sequence[torch.Tensor],
        *,
        elementwise: bool = True,
    ) -> None:
        self._optimizer, self._memory, self._parameters = optimizer, memory, parameters
        self._checked: dict[int, _Checked] = {}  # by the first field of the bucket
        self._runs: dict[tuple[int, int], list[Run]] = {}  # by the chunk's addresses
        self._groups: Mapping[int, Mapping[str, Any]] = {}  # by the parameter's id
        self._states: dict[int, Mapping[str, Any]] = {}  # likewise
        self.found, self._elementwise = Found(), elementwise
        # Between steps, nothing may keep a GPU's memory alive, and FSDP may move its shards.
        self._may_keep = memory.part is whole and not isinstance(memory, DeviceMemory)

    def begin(self, groups: Mapping[int, Mapping[str, Any]]) -> None:
        """Take each parameter's group, by its id, and read the states: a backward pass begins."""
        state = self._optimizer.state
        self._states = dict(zip(map(id, state), state.values(), strict=True))
        self._groups = groups

    def end(self) -> None:
        """Release what may not be kept after backward."""
        self.found, self._states = {}, {}
        if not self._may_keep:
            self._runs.clear()

    def look_up(self, fields: Sequence[int]) -> list[int]:
        """Add those fields of a bucket to ``found`` whose step can be predicted; return them."""
        objects: list[Any] = [*map(self._parameters.__getitem__, fields)]
        keys = [*map(id, objects)]
        for state in filter(None, map(self._states.get, keys)):
            objects += state.values()
        objects += map(self._groups.get, keys)
        last = self._checked.get(fields[0])
        if not (last and last.holds_for(objects)):
            self._runs.clear()
            last = self._check(fields, objects)
        self.found.update(last.found)
        return [*last.found]

    def runs_in(self, chunk: Chunk, places: Mapping[int, Place]) -> list[Run]:
        """Return the runs of a chunk with these fields, all of which have been found."""
        runs = self._runs.get((chunk.start, chunk.stop))
        if runs is None or not all(map(Run.has_equal_steps, runs)):
            runs = self._runs[chunk.start, chunk.stop] = runs_of(places, self.found)
        return runs

    def _check(self, fields: Sequence[int], objects: list[Any]) -> _Checked:
        """Check a bucket's tensors, and remember the result if that is allowed."""
        found = self._aliases([i for i in fields if id(self._parameters[i]) in self._groups])
        # A field has one entry only, so that the runs of its chunks are those of that entry.
        for first in [i for i, one in self._checked.items() if one.found.keys() & fields]:
            del self._checked[first]
        if not (self._may_keep and len(found) == len(fields)):
            return _Checked(found, [], [], b"")
        tensors = [one for one in objects if isinstance(one, torch.Tensor)]
        self._checked[fields[0]] = _Checked(found, objects, tensors, addresses_of(tensors))
        return self._checked[fields[0]]

    def _aliases(self, fields: Sequence[int]) -> Found:
        """Return aliases, which keep their memory even if the program assigns to ``data``."""
        memory, found = self._memory, Found()
        parameters = [self._parameters[i] for i in fields]
        weights = memory.parts(fields, parameters)
        refused = memory.misfits(fields, weights)
        for i, x, key in zip(fields, weights, map(id, parameters), strict=True):
            found[i] = Trained(x.data, dict(self._states.get(key, {})), self._groups[key])
            # The CPU's kernels round 16-bit values differently at the end of a slice.
            if x.is_complex() or (x.element_size() == 2 and x.device.type == "cpu"):
                refused.add(i)
        for name in {name for one in found.values() for name in one.state if self._elementwise}:
            holders = [i for i in fields if is_elementwise(name, found[i].state.get(name))]
            parts = memory.parts(holders, [found[i].state[name] for i in holders])
            refused |= memory.misfits(holders, parts)
            for i, part in zip(holders, parts, strict=True):
                found[i].state[name] = part.data
        return {i: found[i] for i in fields if i not in refused}
