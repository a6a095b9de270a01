"""Calls the user's functions that make weights valid again, after steps and after mixing."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable

import torch
from torch.utils.hooks import RemovableHandle


class Projections:
    """The functions of ``optimizer.gossip.after_mixing``.

    Attributes:
        due: whether a step has changed the weights since they were called.
    """

    def __init__(self) -> None:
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

    def before_rounds(self, weights: Iterable[torch.Tensor]) -> None:
        """Note how often the weights have been written."""
        if self._functions:
            self._writes = _writes(weights)

    def after_rounds(self, weights: Iterable[torch.Tensor]) -> None:
        """Call the functions if the weights have changed; a round on a copy does not count."""
        due, self.due = self.due, False
        if self._functions and (due or _writes(weights) != self._writes):
            with torch.no_grad():
                for function in list(self._functions.values()):
                    function()


def _writes(weights: Iterable[torch.Tensor]) -> int:
    return sum(tensor._version for tensor in weights)
