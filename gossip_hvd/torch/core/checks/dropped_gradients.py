"""Tells ``UnusedGradients`` of averaged gradients that a PyTorch script drops without a step."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Collection

import torch

from gossip_hvd.adapter.unused_gradients import UnusedGradients
from gossip_hvd.torch.core.hooks.callers import objects_in
from gossip_hvd.torch.core.operations.compat import HOOKED_STEP


class DroppedGradients:
    """Follows the reductions of one optimizer; its methods are their events."""

    def __init__(self, unused: UnusedGradients) -> None:
        self._unused, self._is_read = unused, False
        self._thread = threading.get_ident()  # On a GPU, backward has another.
        self._pending: tuple[torch.Tensor, weakref.ref[torch.Tensor], int] | None = None

    def reduced(self, parameters: Collection[torch.Tensor]) -> None:
        """Note one of the averaged gradients, by which they are recognized."""
        if self._unused.is_on:
            found = ((p, p.grad) for p in parameters if p.grad is not None)
            self._pending = next(((p, weakref.ref(g), g._version) for p, g in found), None)
            self._is_read = False

    def synchronized(self) -> None:
        """The script has asked for the averaged gradients, which it does not do to add to them."""
        self._is_read = True

    def stepped(self) -> None:
        """The optimizer has stepped, or a loss scaler has skipped its step."""
        self._pending = None
        self._unused.stepped()

    def clearing(self, parameters: Collection[torch.Tensor]) -> None:
        """The optimizer is about to clear the gradients; a script may skip a step for a NaN."""
        gradients = (p.grad for p in parameters if p.grad is not None and not p.grad.is_sparse)
        if self._pending and all(bool(one.isfinite().all()) for one in gradients):
            self._unused.count()
        self._pending = None

    def begins(self, *, may_round: bool) -> None:
        """A backward pass begins; it may add to the last gradients."""
        if may_round and self._unused.is_on:  # L-BFGS needs its very first gradient exactly.
            stepping = objects_in(HOOKED_STEP, self._thread)
            if any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in stepping):
                self._unused.keep_exact()
        if self._pending:
            (parameter, noted, version), self._pending = self._pending, None
            gradient = parameter.grad
            if self._is_read or gradient is None or gradient is not noted():
                self._unused.count()
            elif gradient._version != version and not (gradient.is_sparse or gradient.any()):
                self._unused.count()  # It was cleared in place.
