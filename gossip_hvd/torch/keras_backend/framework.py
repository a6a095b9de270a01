"""``Torch``: what the Keras adapter needs from PyTorch, when PyTorch is the backend of Keras."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import horovod.torch as horovod
import torch

from gossip_hvd.adapter.host_reduction import Devices
from gossip_hvd.adapter.model import Model
from gossip_hvd.adapter.variables.framework import (
    ABSENT,
    DENSE,
    Action,
    NodeAverage,
    Shortcut,
    TimedAverage,
)
from gossip_hvd.adapter.variables.packing import Pack
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.buffer.memory import Memory
from gossip_hvd.failures.waits import Facts
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.torch.core.device.device_memory import DeviceMemory, NodeGroup, memory_for
from gossip_hvd.torch.core.device.tensor_memory import TorchMemory, field_of
from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.operations.profiler import connect_profiler
from gossip_hvd.torch.core.reduction.host_library import HostWait, devices_of, start_nccl
from gossip_hvd.torch.keras_backend.average import PendingAverage, native
from gossip_hvd.torch.keras_backend.overlap import HookOverlap
from gossip_hvd.torch.keras_backend.sources import DeviceBuckets, HostBuckets
from gossip_hvd.torch.keras_backend.tensor_lists import copies_of


class Torch:
    """The ``Framework`` for PyTorch, which has no graphs: every call acts at once."""

    name = "torch"
    hvd = horovod

    def __init__(self) -> None:
        connect_profiler()

    def untraced(self, function: Action) -> Action:
        """The function, excluded from ``torch.compile`` (Keras's ``jit_compile=True``)."""
        return compat.untraced(function)

    def key(self, variable: Any) -> object:
        """A value that identifies a variable."""
        return id(native(variable))

    def field(self, name: str, variable: Any) -> Field:
        """Describe the variable's name, size and dtype for the layout."""
        return field_of(name, native(variable))

    def memory(
        self, model: Model, layout: Layout, variables: Mapping[str, Sequence[Any]]
    ) -> TorchMemory:
        """Give the engine the weights and the optimizer's buffers, on their GPU if it can."""
        parameters = [*map(native, variables[WEIGHTS])]
        state = {
            (slot, id(p)): native(v)
            for slot, values in variables.items()
            for p, v in zip(parameters, values, strict=True)
            if slot != WEIGHTS and v is not None
        }

        def history(slot: str, parameter: torch.Tensor) -> torch.Tensor | None:
            return state.get((slot, id(parameter)))

        ranks = model.session.process_sets[self.name]
        node = None if ranks is None else NodeGroup(ranks, model.key)
        memory = memory_for(model.base_method, layout, parameters, variables, history, node=node)
        memory.use_gradients({})
        return memory

    def kind(self, gradient: Any, how: NodeAverage) -> int:
        """``ABSENT`` or ``DENSE``; sparse gradients are converted to dense ones."""
        return ABSENT if gradient is None else DENSE

    def highest(self, kinds: Sequence[int], how: NodeAverage) -> list[int]:
        """For each gradient the highest kind on the ranks of the node."""
        mine = torch.tensor(kinds, dtype=torch.int32, device="cpu")
        name = f"{how.prefix}_kinds"
        highest = horovod.allreduce(mine, op=horovod.Max, name=name, process_set=how.process_set)
        return [int(kind) for kind in highest]

    def is_deterministic(self) -> bool:
        """Whether the script has called ``torch.use_deterministic_algorithms``."""
        return torch.are_deterministic_algorithms_enabled()

    def tracing(self) -> bool:
        """Always False, since there are no graphs."""
        return False

    def of_kind(self, kind: int, gradient: Any, variable: Any) -> Any:
        """The gradient, or zeros if it is None."""
        return torch.zeros_like(native(variable)) if gradient is None else gradient

    def average(self, gradients: Sequence[Any], how: NodeAverage) -> list[Any]:
        """Average the gradients over the node, all in one operation."""
        return PendingAverage(gradients, how).wait()

    def packs(self, memory: Memory, gradients: Mapping[int, Any], how: NodeAverage) -> list[Pack]:
        """Return none, since there are no graphs."""
        return []

    def timed_average(self) -> TimedAverage:
        """Make the function that times the averages of one model."""
        wait = HostWait()

        def timed(gradients: Sequence[Any], average: Callable[[], list[Any]]) -> tuple[Any, float]:
            wait.start(gradients[0].device if gradients else torch.device("cpu"))
            averaged, waited = average(), wait.stop()  # Horovod has blocked the host anyway.
            return averaged, waited if isinstance(waited, float) else waited.seconds()[1]

        return timed

    def devices(self, variables: Sequence[Any]) -> Devices:
        """Return where these variables are."""
        return devices_of([*map(native, variables)])

    def start_nccl(self, variables: Sequence[Any], ranks: Any, name: str, facts: Facts) -> None:
        """Let NCCL connect these ranks on these variables' GPU, now."""
        start_nccl([*map(native, variables)], ranks, name, facts)

    def average_number(self, number: Any, how: NodeAverage) -> Any:
        """Average one number over the node."""
        number = torch.as_tensor(number, device="cpu").detach().float()
        if how.process_set is None:
            return number
        return horovod.allreduce(
            number, op=horovod.Average, name=f"{how.prefix}_number", process_set=how.process_set
        )

    def overlap(
        self,
        model: Model,
        memory: Memory,
        variables: Sequence[Any],
        how: NodeAverage,
    ) -> HookOverlap:
        """Make the object that sends these variables, in the layout's order, during backward."""
        if isinstance(memory, DeviceMemory):
            return HookOverlap(DeviceBuckets(model, memory), self, memory, variables, how)
        return HookOverlap(HostBuckets(model), self, memory, variables, how)

    def read_again(self, memory: Memory) -> None:
        """Do nothing: the action works on the variables themselves."""

    def run_if(
        self,
        is_due: Callable[..., bool],
        trace: Callable[[], dict[int, Any]],
        otherwise: Mapping[int, Any],
        numbers: Sequence[Any] = (),
    ) -> dict[int, Any]:
        """Return the tensors of ``trace`` if it is due, or else the others."""
        return trace() if is_due(*numbers) else dict(otherwise)

    def run_if_foreseen(
        self, key: str, may_be_due: Callable[[], bool], trace: Callable[[], dict[int, Any]]
    ) -> None:
        """Run ``trace`` if it may be due."""
        if may_be_due():
            trace()

    def shortcut_if(self, key: str, are_equal: Callable[[], bool]) -> Shortcut:
        """Make one that is never taken, since the program computes in its own order."""
        return lambda tensors, compute: compute(tensors)

    def call_if(self, is_due: Callable[[], bool], action: Action, variables: Sequence[Any]) -> None:
        """Call a function if it is due."""
        if is_due():
            action()

    def run(
        self,
        memory: Memory,
        slots: Sequence[str],
        action: Action,
        numbers: Sequence[Any] = (),
        gradients: Mapping[int, Any] | None = None,
    ) -> dict[int, Any]:
        """Call ``action`` with the numbers, and return the gradients as it leaves them."""
        assert isinstance(memory, TorchMemory)
        given = gradients or {}
        changed = dict(zip(given, copies_of([*given.values()]), strict=True))
        memory.use_gradients(changed)
        action(*(float(number) for number in numbers))
        return changed
