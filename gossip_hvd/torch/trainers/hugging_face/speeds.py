"""Gives a slower machine's trainer fewer samples in a step, by ``GOSSIP_HVD_SPEED``.

Its batches become smaller, or it accumulates fewer of them. Speeds that were measured decide how
many steps an epoch has, so each checkpoint keeps what followed from them.
"""

from __future__ import annotations

import copy
import json
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from gossip_hvd.job.shares import Batching
from gossip_hvd.torch.core.data.timing import seconds_of_pass

FILE = "gossip_batches.json"
"""In a checkpoint: the batch size and the accumulation of every rank."""


class TrainerBatching:
    """A trainer's batch size and accumulation, as the script has set them and as the job has.

    Attributes:
        limit: what the script has set.
        resumed_from: the checkpoint that this rank has loaded, or None.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, args = trainer, trainer.args
        self.limit = self._current = Batching(
            args.train_batch_size, args.gradient_accumulation_steps
        )
        self.resumed_from: str | None = None
        self._ranks: Sequence[Batching] = ()
        # Older trainers let the accelerator divide the loss.
        self._accelerator_accumulates = trainer.accelerator.gradient_accumulation_steps > 1

    def options(self, loader: Any, batch_size: int | None) -> dict[str, Any]:
        """Return the arguments by which a division of this loader's batches follows the speeds."""
        is_usual = batch_size == self.limit.batch_size  # Other trainers rely on their accumulation.
        is_stream = isinstance(loader.dataset, IterableDataset)  # A pass would use its samples up.
        can_measure = is_usual and not (is_stream or self._trainer.is_fsdp_enabled)
        return {
            "lowers_accumulation": is_usual,
            "measure": partial(self._measure, loader) if can_measure else None,
            "resumed": self._stored(),
        }

    def follow(self, ranks: Sequence[Batching], mine: Batching) -> None:
        """Let the trainer compute what a division gives this rank."""
        self._ranks = ranks
        self._set(mine)

    def restore(self) -> None:
        """Give the trainer the script's settings again."""
        self._set(self.limit)

    def save(self) -> None:
        """Add the division to the checkpoint that the trainer has just saved on this machine."""
        args, step = self._trainer.args, self._trainer.state.global_step
        folder = Path(args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{step}")
        if self._ranks and args.should_save and folder.is_dir():
            (folder / FILE).write_text(json.dumps(self._ranks), encoding="utf-8")

    def _stored(self) -> list[list[int]] | None:
        if self.resumed_from is None:
            return None
        try:
            stored = json.loads(Path(self.resumed_from, FILE).read_text(encoding="utf-8"))
            return [[int(size), int(passes)] for size, passes in stored]
        except (OSError, TypeError, ValueError):  # It was saved without speeds, or cut short.
            return None

    def _set(self, batching: Batching) -> None:
        trainer, before, self._current = self._trainer, self._current, batching
        if {batching.batch_size, before.batch_size} != {self.limit.batch_size}:
            trainer._train_batch_size = batching.batch_size
        if batching.accumulation != before.accumulation:
            trainer.args.gradient_accumulation_steps = batching.accumulation
            if self._accelerator_accumulates:
                trainer.accelerator.gradient_accumulation_steps = batching.accumulation

    def _measure(self, loader: Any, size: int) -> float:
        """Time the trainer's own loss on a copy of it, so that its metrics count nothing."""
        trainer, dataset = copy.copy(self._trainer), loader.dataset
        for name, value in vars(self._trainer).items():
            if isinstance(value, defaultdict):
                setattr(trainer, name, copy.deepcopy(value))
        model, args, was_training = trainer.model, trainer.args, trainer.model.training
        if args.gradient_checkpointing and not getattr(model, "is_gradient_checkpointing", True):
            model.gradient_checkpointing_enable(args.gradient_checkpointing_kwargs)
        rows = [dataset[i % len(dataset)] for i in range(size)]

        def loss_of(batch: Any) -> Any:
            with trainer.accelerator.autocast(), trainer.compute_loss_context_manager():
                return trainer.compute_loss(model, batch)

        model.train()
        try:
            return seconds_of_pass(
                model,
                lambda: trainer._prepare_inputs(loader.collate_fn(copy.deepcopy(rows))),
                loss_of,
            )
        finally:
            model.train(was_training)
