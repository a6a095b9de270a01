"""Keeps the difference between the weights that the program sees and the replica that it trains.

The model's weights are x = y + a, where y is the replica and a is the *lead*, an array of the
method (``Needs.lead``). The optimizer steps from y, and then the weights run ahead again:

    before the update    x ← y = x − a
    after it             a ← s c Δ ;   x ← y + s Δ + a           Δ is the optimizer's move

With momentum, a step lags behind its gradients, and c Δ makes up for that, as in Nesterov's method.
A merge uses the same array. It shows the merged model θ as x ← θ and a ← θ − y, so the next update
goes on from the replica, and evaluating or saving does not change training.

From ``remove`` to ``add``, and from ``begin_merge`` to ``end_merge``, the array holds y instead.
``lead.c`` has the same arithmetic for float32 in host memory, in one pass each.
"""

from __future__ import annotations

import ctypes
from functools import partial
from typing import Any

import numpy as np

from gossip_hvd.buffer.compiled import library
from gossip_hvd.engine.weights.values import Values
from gossip_hvd.methods.contract import Slots, StepFactors
from gossip_hvd.methods.plan import WEIGHTS


class Lead:
    """The lead of one model on one rank. Every rank of a node computes the same.

    Args:
        values: the model's weights, and the method's arrays.
        name: of the array that holds the lead.

    Attributes:
        shows_merge: whether a merge has set the weights, and no step has ended since.
    """

    def __init__(self, values: Values, name: str) -> None:
        self._values, self._name = values, name
        self._holds_replica = self._is_in_weights = self.shows_merge = False
        self._is_zero = True

    def remove(self, factors: StepFactors) -> None:
        """Set the weights to the replica, just before the optimizer changes them."""
        self.cancel()
        if not (self._is_zero and factors == StepFactors()):
            self._holds_replica = True
            self._values.compute_whole(self._remove)

    def add(self, factors: StepFactors) -> None:
        """Scale the optimizer's move and add the new lead, if ``remove`` came before."""
        if self._holds_replica:
            self._values.compute_whole(partial(self._add, factors))
            self._holds_replica, self._is_zero = False, not factors.lead
            self._is_in_weights = False

    def begin_merge(self) -> None:
        """Remember the replica, before the weights become the merged model."""
        self.cancel()
        self._holds_replica = True
        self._values.compute_whole(self._swap)

    def end_merge(self) -> None:
        """Let the lead be the way from the replica to the merged model."""
        if self._holds_replica:
            self._values.compute_whole(self._swap)
            self._holds_replica = self._is_zero = False
            self.shows_merge = True

    def merge_undone(self) -> None:
        """Go on from weights of before a merge, which the program has put back.

        They contain a lead that is known no more. The next step takes its own lead for that one,
        and does not add it; otherwise every evaluation would move the replica ahead.
        """
        self.clear()
        self._is_in_weights = True

    def cancel(self) -> None:
        """Give up a step or a merge that was not completed; the present weights are the replica."""
        if self._holds_replica:
            self.clear()

    def clear(self) -> None:
        """Let the present weights be the replica, such as after a broadcast."""
        if self._holds_replica or not self._is_zero:
            self._values.replicas[self._name][...] = 0
        self._holds_replica, self._is_zero = False, True
        self._is_in_weights = self.shows_merge = False

    def restored(self) -> None:
        """Note that the array has been loaded from a checkpoint."""
        self._holds_replica = self._is_zero = False

    def _remove(self, slots: Slots) -> None:
        x, a = slots[WEIGHTS], slots[self._name]
        if not _run_compiled("remove", x, a):
            x -= a
            a[...] = x

    def _add(self, factors: StepFactors, slots: Slots) -> None:
        x, a = slots[WEIGHTS], slots[self._name]
        ahead = factors.scale * factors.lead
        if _run_compiled("add", x, a, ahead, factors.scale - 1, not self._is_in_weights):
            return
        move = _difference(x, a)
        a[...] = move * ahead
        if factors.scale != 1:
            move *= factors.scale - 1
            x += move
        if not self._is_in_weights:
            x += a

    def _swap(self, slots: Slots) -> None:
        """Turn the lead into the replica, or the replica into the lead."""
        x, a = slots[WEIGHTS], slots[self._name]
        if not _run_compiled("swap", x, a):
            a[...] = _difference(x, a)


def _difference(x: Any, y: Any) -> Any:
    """x − y for arrays or tensors; equal infinities do not differ."""
    difference = x - y
    difference[x == y] = 0
    return difference


def _run_compiled(loop: str, x: Any, a: Any, *factors: float) -> bool:
    """Run a loop of ``lead.c``; returns False if it cannot take these values."""
    if not (isinstance(x, np.ndarray) and x.dtype == np.float32):
        return False
    addresses = (ctypes.c_void_p(one.ctypes.data) for one in (x, a))
    function = getattr(library(), f"gossip_lead_{loop}")
    function(ctypes.c_long(x.size), *addresses, *map(ctypes.c_float, factors))
    return True
