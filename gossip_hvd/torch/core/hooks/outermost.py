"""Finds the end of a whole backward pass, also from inside a re-entrant checkpoint.

PyTorch calls a function at the end of the pass whose hook asks for it. A re-entrant checkpoint runs
a pass of its own inside the outer one, for each part of the model, and each of them ends early.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.autograd import Variable
from torch.autograd.function import BackwardCFunction

from gossip_hvd.torch.core.hooks.callers import objects_in

INSIDE = BackwardCFunction.apply.__code__
"""Runs while a function of the outer pass computes its gradient, here by a pass of its own."""


def at_end_of_backward(function: Callable[[], None]) -> None:
    """Call ``function`` at the end of the outermost backward pass; for hooks on gradients."""
    queue = functools.partial(Variable._execution_engine.queue_callback, function)
    outer = objects_in(INSIDE)
    if not outer:
        queue()
        return
    hooks: list[Any] = []

    def in_the_outer_pass(*_: Any) -> None:
        while hooks:
            hooks.pop().remove()
        queue()

    # The functions that come next run in the outer pass.
    following = [node for node, _ in outer[-1].next_functions if node is not None]
    hooks += [node.register_prehook(in_the_outer_pass) for node in following]
