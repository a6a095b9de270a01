"""Calls the user's functions that make weights valid again, after steps and after mixing."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext

import torch
from torch.utils.hooks import RemovableHandle

from gossip_hvd.adapter.model import Model
from gossip_hvd.torch.core.checks.unit_rows import UnitRows
from gossip_hvd.torch.core.reduction.gradients import Names

FIRST_STEPS = 5
"""Rows that still have length 1 after so many rounds are kept so, and have not only begun so."""


class Projections:
    """The functions of ``optimizer.gossip.after_mixing``; without any, rows are watched.

    Attributes:
        due: whether a step has changed the weights since they were called.
    """

    def __init__(self, model: Model) -> None:
        self._model, self._rows = model, UnitRows()
        self._functions: OrderedDict[int, Callable[[], object]] = OrderedDict()
        self._writes = 0
        self.due = False

    def add(self, function: Callable[[], object]) -> RemovableHandle:
        """Call one more function, after the others."""
        if not callable(function):
            raise TypeError(f"after_mixing takes a function, not a {type(function).__name__}.")
        handle = RemovableHandle(self._functions)
        self._functions[handle.id] = function
        return handle

    @property
    def _watching(self) -> bool:
        model = self._model
        return not (self._functions or model.engine.alone or model.ended or model.broken)

    def before_step(self) -> None:
        """The optimizer is about to step."""
        if not self._model.had_empty_round and self._watching and self._model.traits.may_drift:
            self._rows.before_step()

    def after_step(self, names: Names) -> None:
        """It has stepped, and nothing is mixed yet."""
        if not self._model.had_empty_round and self._watching and self._model.traits.may_drift:
            self._rows.after_step(names)
            for rows in (
                self._rows.kept_by_optimizer if self._model.engine.number >= FIRST_STEPS else ()
            ):
                self._model.factory.evidence.forbid_gossip(
                    f"the optimizer keeps {rows} at length 1"
                )

    def averaging(self, names: Names) -> AbstractContextManager[None]:
        """Around an exact average; all ranks must call, and owe no rounds."""
        return (
            self._rows.kept(names, self._model.session.world) if self._watching else nullcontext()
        )

    def draining(self, names: Names) -> AbstractContextManager[None]:
        """Around a call that merges the exchange in flight."""
        mixes = self._watching and self._model.engine.in_flight
        return self._rows.watched(names, self._model.session.world) if mixes else nullcontext()

    def before_rounds(self, weights: Iterable[torch.Tensor]) -> None:
        """Note how often the weights have been written."""
        if self._functions:
            self._writes = _writes(weights)

    def after_rounds(self, weights: Iterable[torch.Tensor]) -> None:
        """Call the functions if the weights have changed; a round on a copy does not count."""
        due, self.due = self.due, False
        if self._functions and (due or _writes(weights) != self._writes):
            self.call()

    def call(self) -> None:
        """Call the functions; a step whose round is only counted must do that itself."""
        self.due = False
        if self._functions:
            with torch.no_grad():
                for function in list(self._functions.values()):
                    function()


def _writes(weights: Iterable[torch.Tensor]) -> int:
    return sum(tensor._version for tensor in weights)
