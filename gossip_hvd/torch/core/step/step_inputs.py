"""Finds the weights and the optimizer's state that the prediction of a bucket reads.

They are the same tensors in almost every step. So they are checked once, and later steps only
compare their identities and addresses.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from gossip_hvd.torch.core.device.device_memory import DeviceMemory
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, whole
from gossip_hvd.torch.core.hooks.wrapped import WrappedOptimizer
from gossip_hvd.torch.core.step.predicted_step import is_elementwise

Found = dict[int, tuple[torch.Tensor, dict[str, Any]]]
"""By field, this rank's part of the weights and of their state."""


class _Checked(NamedTuple):
    """What was found for a bucket, and how a later step sees that it still holds.

    It keeps the objects and their memory alive, so no others can get their ids or addresses.
    """

    found: Found
    objects: list[Any]
    ids: list[int]
    tensors: list[torch.Tensor]
    addresses: list[int]


class StepInputs:
    """Looks up the tensors of one optimizer; ``parameters`` has that of each field."""

    def __init__(
        self, optimizer: WrappedOptimizer, memory: TorchMemory, parameters: Sequence[torch.Tensor]
    ) -> None:
        self._optimizer, self._memory, self._parameters = optimizer, memory, parameters
        self._checked: dict[int, _Checked] = {}  # by the first field of the bucket
        # Between steps, nothing may keep a GPU's memory alive, and FSDP may move its shards.
        self._may_keep = memory.part is whole and not isinstance(memory, DeviceMemory)

    def of(self, fields: Sequence[int]) -> Found:
        """Return the tensors of those fields of a bucket whose step can be predicted."""
        parameters, known = [self._parameters[i] for i in fields], self._optimizer.state
        states = [known.get(parameter, {}) for parameter in parameters]
        objects = parameters + [value for state in states for value in state.values()]
        ids = [*map(id, objects)]
        last = self._checked.get(fields[0])
        if last and last.ids == ids and last.addresses == _addresses(last.tensors):
            return last.found
        found = self._check(fields, parameters, states)
        if self._may_keep and len(found) == len(fields):
            tensors = [one for one in objects if isinstance(one, torch.Tensor)]
            self._checked[fields[0]] = _Checked(found, objects, ids, tensors, _addresses(tensors))
        return found

    def _check(
        self,
        fields: Sequence[int],
        parameters: list[torch.Tensor],
        states: Sequence[Mapping[str, Any]],
    ) -> Found:
        """Return aliases, which keep their memory even if the program assigns to ``data``."""
        memory, found = self._memory, Found()
        weights = memory.parts(fields, parameters)
        refused = memory.misfits(fields, weights)
        for i, x, state in zip(fields, weights, states, strict=True):
            found[i] = x.data, dict(state)
            # The CPU's kernels round 16-bit values differently at the end of a slice.
            if x.is_complex() or (x.element_size() == 2 and x.device.type == "cpu"):
                refused.add(i)
        for name in {name for state in states for name in state}:
            holders = [i for i in fields if is_elementwise(name, found[i][1].get(name))]
            parts = memory.parts(holders, [found[i][1][name] for i in holders])
            refused |= memory.misfits(holders, parts)
            for i, part in zip(holders, parts, strict=True):
                found[i][1][name] = part.data
        return {i: found[i] for i in fields if i not in refused}


def _addresses(tensors: Sequence[torch.Tensor]) -> list[int]:
    return [tensor.data_ptr() for tensor in tensors]
