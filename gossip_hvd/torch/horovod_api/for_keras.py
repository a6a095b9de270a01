"""``Torch``: what the Keras adapter needs from PyTorch, when PyTorch is the backend of Keras."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.framework import ABSENT, DENSE, Action, NodeAverage
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, field_of
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.backend import countable
from gossip_hvd.torch.core.reduction.reduction import NATIVE


class KerasMemory(TorchMemory):
    """A ``TorchMemory`` whose gradients are set by ``give``, not read from the parameters."""

    def __init__(self, layout: Layout, variables: Mapping[str, Sequence[Any]]) -> None:
        parameters = [native(v) for v in variables[WEIGHTS]]
        state = {
            (slot, id(p)): native(v)
            for slot, values in variables.items()
            for p, v in zip(parameters, values, strict=True)
            if slot != WEIGHTS and v is not None
        }

        def history(slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
            return state.get((slot, id(parameter)))

        self._gradients: dict[int, torch.Tensor] = {}
        super().__init__(layout, parameters, variables, history)

    def give(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Set the gradients of this step, by position in the layout."""
        self._gradients = {id(self._parameters[i]): g for i, g in gradients.items()}

    def _tensor(self, slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
        if slot == GRADIENTS:
            return self._gradients.get(id(parameter))
        return super()._tensor(slot, parameter)


class Torch:
    """``adapter.framework.Framework`` for PyTorch, which has no graphs: every call acts at once."""

    name = "torch"
    hvd = horovod

    def untraced(self, function: Action) -> Action:
        """The function, excluded from ``torch.compile`` (Keras's ``jit_compile=True``)."""
        return compat.untraced(function)

    def key(self, variable: Any) -> object:
        """A value that identifies a variable."""
        return id(native(variable))

    def field(self, name: str, variable: Any) -> Field:
        """The variable's place in the address space."""
        return field_of(name, native(variable))

    def memory(self, layout: Layout, variables: Mapping[str, Sequence[Any]]) -> KerasMemory:
        """The payload slots of the variables."""
        return KerasMemory(layout, variables)

    def kind(self, gradient: Any, how: NodeAverage) -> int:
        """``ABSENT`` or ``DENSE``; sparse gradients are converted to dense ones."""
        return ABSENT if gradient is None else DENSE

    def highest(self, kinds: Sequence[int], how: NodeAverage) -> list[int]:
        """For each gradient the highest kind on the ranks of the node."""
        mine = torch.tensor(kinds, dtype=torch.int32, device="cpu")
        name = f"{how.prefix}_kinds"
        highest = horovod.allreduce(mine, op=horovod.Max, name=name, process_set=how.process_set)
        return [int(kind) for kind in highest]

    def tracing(self) -> bool:
        """Always False, since there are no graphs."""
        return False

    def of_kind(self, kind: int, gradient: Any, variable: Any) -> Any:
        """The gradient, or zeros if it is None."""
        return torch.zeros_like(native(variable)) if gradient is None else gradient

    def average(self, gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
        """Average the gradients over the node, all in one operation."""
        tensors = [g.to_dense() if g.is_sparse else g for g in gradients]
        if (weight := how.weight * (how.changing() if how.changing else 1.0)) != 1.0:
            tensors = [g * weight for g in tensors]
        if how.process_set is not None and tensors:
            tensors = _reduce(tensors, how)
        if how.factor != 1.0:
            tensors = [g * how.factor for g in tensors]
        return tensors

    def average_number(self, number: Any, how: NodeAverage) -> Any:
        """Average one number over the node."""
        number = torch.as_tensor(number, device="cpu").detach().float()
        if how.process_set is None:
            return number
        return horovod.allreduce(
            number, op=horovod.Average, name=f"{how.prefix}_number", process_set=how.process_set
        )

    def read_again(self, memory: Memory) -> None:
        """Do nothing: the action works on the variables themselves."""

    def run(
        self,
        memory: Memory,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any] = (),
        gradients: Mapping[int, Any] | None = None,
    ) -> dict[int, Any]:
        """Call ``action`` with the numbers, and return the gradients as it leaves them."""
        assert isinstance(memory, KerasMemory)
        changed = {i: g.clone() for i, g in (gradients or {}).items()}
        memory.give(changed)
        action(*(float(number) for number in numbers))
        return changed


def native(variable: Any) -> torch.Tensor:
    """The tensor of PyTorch in a Keras variable; a tensor itself stays as it is."""
    tensor = variable if isinstance(variable, torch.Tensor) else variable.value
    assert isinstance(tensor, torch.Tensor)
    return tensor


def _reduce(gradients: Sequence[torch.Tensor], how: NodeAverage) -> list[torch.Tensor]:
    """Reduce gradients over the node, in dtypes that Horovod supports."""
    real = [torch.view_as_real(g) if g.is_complex() else g for g in gradients]
    wide = [g if g.dtype in NATIVE else g.float() for g in real]
    packed, contexts = zip(*(how.compression.compress(g) for g in wide), strict=True)
    reduced = horovod.grouped_allreduce(
        [countable(g, "a gradient of shape", g.shape).contiguous() for g in packed],
        op=how.op,
        prescale_factor=1.0 / how.predivide,
        postscale_factor=how.predivide,
        process_set=how.process_set,
        name=how.prefix,
    )
    unpacked = map(how.compression.decompress, reduced, contexts)
    return [
        torch.view_as_complex(r) if g.is_complex() else r.to(g.dtype)
        for r, g in zip(unpacked, gradients, strict=True)
    ]
