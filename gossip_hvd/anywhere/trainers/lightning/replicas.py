"""Merges the replicas of a Lightning module, and of the averages that callbacks keep of it."""

from __future__ import annotations

from typing import Any

import torch

from gossip_hvd.torch.core.model.averaging import average_parameters


class Replicas:
    """Knows whether a merge is needed.

    Attributes:
        differ: whether this rank has trained since the last merge; equal on all ranks.
        copies_buffers: whether a merge gives all ranks the buffers of the first, as DDP does.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.differ = False
        self.copies_buffers = True

    def merge(self) -> None:
        """Make one model of the replicas, unless they are equal; all ranks must call."""
        if not self.differ:
            return
        # WeightAveraging and StochasticWeightAveraging keep their models there.
        averages = (getattr(one, "_average_model", None) for one in self._trainer.callbacks)
        for model in (self._trainer.lightning_module, *averages):
            if isinstance(model, torch.nn.Module):
                average_parameters(model, buffers="auto" if self.copies_buffers else "statistics")
        self.differ = False
