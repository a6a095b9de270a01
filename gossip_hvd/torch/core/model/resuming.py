"""Lets a script without Horovod take in a machine that returns, and tells it where to go on."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from gossip_hvd.adapter.registry import running
from gossip_hvd.checkpoint.serializer import StateSerializer
from gossip_hvd.errors import ConfigError
from gossip_hvd.failures.output import say
from gossip_hvd.job import session
from gossip_hvd.job.context import Commits, ProgramState
from gossip_hvd.torch.core.model.saved import FORMAT
from gossip_hvd.torch.core.step.events import trainings

MARKS = ("_wrapped_by_lr_sched", "_with_counter")
"""How PyTorch's schedules mark the method whose calls they count; the second up to 2.4."""


class Steps:
    """The step numbers of a training loop; a returning machine joins between two of them.

    Args:
        start: the first step, unless this machine joins a running job.
        stop: the step after the last one.
        parts: by name, everything with a ``state_dict`` that a returning machine needs.

    Attributes:
        start: the first step of this rank.
        stop: as given.
    """

    def __init__(self, start: int, stop: int, parts: Mapping[str, Any]) -> None:
        for name, part in parts.items():
            if not has_state(part):
                raise ConfigError(f"steps: {name} has no state_dict and load_state_dict.")
        self.stop, self._next, self._parts, self._has_joined = stop, start, parts, False
        state = ProgramState(
            lambda: StateSerializer(FORMAT, self._collect, self._load),
            lambda: [adapter.model for adapter in running()],
            self._require_whole,
            lambda: None,
            lambda joined: None,
        )
        self._commits = session.current().commits(state, Commits())
        self._commits.sync(lambda: None)
        self.start = self._next
        if self._has_joined and not session.number("node_rank"):
            rank, size = session.current().data_shard
            say(
                f"gossip_hvd: this machine has joined the running job at step {self.start}, and "
                f"its first rank is rank {rank} of {size}. If your script positions its own data "
                "loader, continue the data at steps.start.\n"
            )

    def __len__(self) -> int:
        return max(0, self.stop - self.start)

    def __iter__(self) -> Iterator[int]:
        while self._next < self.stop:
            yield self._next
            self._next += 1
            if self._next < self.stop:
                self._commits.commit(lambda: None)

    def _require_whole(self) -> None:
        if missing := missing_from([*self._parts.values()]):
            raise ConfigError(
                f"gossip.steps lacks {missing}, and a machine that returns needs it: "
                "gossip.steps(…, schedule=schedule)."
            )

    def _collect(self) -> list[Any]:
        return [self._next, {name: part.state_dict() for name, part in self._parts.items()}]

    def _load(self, values: list[Any]) -> None:
        (self._next, states), self._has_joined = values, True
        try:
            if states.keys() != self._parts.keys():
                raise ValueError(f"it has {sorted(states)}, and this one {sorted(self._parts)}.")
            for name, state in states.items():
                self._parts[name].load_state_dict(state)
        except (RuntimeError, ValueError) as error:
            raise ConfigError(
                f"the running job has another model or state: {f'{error}'.strip().rstrip('.')}. "
                "Start this machine with the same script and arguments as the others."
            ) from None


def has_state(value: Any) -> bool:
    """Return whether a value is loaded in place, as models, optimizers and schedules are."""
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def missing_from(values: Sequence[Any]) -> str:
    """Name what this job trains and these models, optimizers and schedules lack; or nothing."""
    modules = [value for value in values if isinstance(value, torch.nn.Module)]
    held = {id(parameter) for module in modules for parameter in module.parameters()}
    missing = []
    for training in trainings(running()):
        if (optimizer := training.optimizer.found()) is None:
            continue
        if not held.issuperset(map(id, training.parameters.names)):
            missing.append("the model")
        if not any(value is optimizer for value in values):
            missing.append("the optimizer")
        scheduled = any(hasattr(optimizer.step, mark) for mark in MARKS)
        if scheduled and not any(getattr(v, "optimizer", None) is optimizer for v in values):
            missing.append("the schedule of its learning rate")
    return " and ".join(missing)
