"""Keeps the default exact for a script that averages gradients which no step then uses.

Such a script computes with them itself, as a line search or a difference of gradients does. Random
rounding would give it other gradients at the same weights.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Collection

import torch

from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.candidates import LOSSY

CAUSE = "the script averages gradients that no step of the optimizer uses"

OFTEN, RECENT = 4, 16
"""So many unused ones among so many reductions are a habit; a few may only warm a GPU up."""


class UnusedGradients:
    """Follows the reductions of one optimizer; its methods are their events."""

    def __init__(self, model: Model) -> None:
        self._evidence = model.factory.evidence if model.options.limit else None
        self._pending: tuple[torch.Tensor, weakref.ref[torch.Tensor]] | None = None
        self._were_unused: deque[bool] = deque(maxlen=RECENT)

    def reduced(self, parameters: Collection[torch.Tensor]) -> None:
        """Note one of the averaged gradients, by which they are recognized."""
        if self._evidence is not None:
            self._were_unused.append(False)
            found = ((p, weakref.ref(p.grad)) for p in parameters if p.grad is not None)
            self._pending = next(found, None)

    def stepped(self) -> None:
        """The optimizer has stepped, or a loss scaler has skipped its step."""
        self._pending = None

    def clearing(self, parameters: Collection[torch.Tensor]) -> None:
        """The optimizer is about to clear the gradients; a script may skip a step for a NaN."""
        gradients = (p.grad for p in parameters if p.grad is not None and not p.grad.is_sparse)
        if self._pending and all(bool(one.isfinite().all()) for one in gradients):
            self._count_unused()
        self._pending = None

    def begins(self) -> None:
        """A backward pass begins; it may add to the last gradients."""
        if self._pending:
            parameter, gradient = self._pending
            if parameter.grad is None or parameter.grad is not gradient():
                self._count_unused()

    def _count_unused(self) -> None:
        self._pending, self._were_unused[-1] = None, True
        if self._evidence is not None and sum(self._were_unused) >= OFTEN:
            self._evidence.impose(LOSSY, CAUSE)
            self._evidence = None
