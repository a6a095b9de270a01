"""Attaches a trainer's optimizers so that they may gossip by default; see ``GossipPermit``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

from gossip_hvd.adapter.model import Model
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.trainers.last_resort import WholeStep, with_last_resort
from gossip_hvd.auto.gossip_permit import for_merging_loop
from gossip_hvd.torch.core.hooks.wrapped import is_distributed


class MergingLoop:
    """One call of a trainer, which merges before it validates or saves, and when it ends."""

    def __init__(self) -> None:
        self._models: list[Model] = []

    def attach(
        self,
        model: Any,
        optimizers: Sequence[Any],
        options: Mapping[str, Any],
        reader: str,
        whole_step: Callable[[], WholeStep],
    ) -> None:
        """Attach the optimizers that are not yet; all ranks must call.

        Args:
            model: which they train.
            optimizers: the trainer's.
            options: those of ``ddp.attach``; with ``same_batch`` the job is one machine's training.
            reader: the result of ``first_reader`` for the trainer's callbacks.
            whole_step: is called only with ``same_batch``, on a slow link.
        """
        if new := [optimizer for optimizer in optimizers if not is_distributed(optimizer)]:
            options = with_last_resort(options, new, whole_step)
        for optimizer in new:
            with nullcontext() if options["same_batch"] else for_merging_loop():
                ddp.attach(model, optimizer, **options)
        for optimizer in optimizers:
            self._models.append(optimizer.gossip._model)
            self._models[-1].begin_merging_loop(reader)

    def note_merge(self) -> None:
        """Note that the trainer needs one model now."""
        for model in self._models:
            model.note_merge()

    def end(self) -> None:
        """End gossip after the last merge; all ranks must call."""
        for model in self._models:
            model.end_merging_loop()

    def close(self) -> None:
        """Withdraw the permits, also after an exception; it waits for no other rank."""
        for model in self._models:
            model.factory.permit.close()
