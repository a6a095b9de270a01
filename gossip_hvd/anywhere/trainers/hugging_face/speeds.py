"""Gives a slower machine's trainer fewer samples in a step, by ``GOSSIP_HVD_SPEED``.

Its batches become smaller, or it accumulates fewer of them. That decides how many steps an epoch
has, so each checkpoint keeps the division.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from gossip_hvd.job.batches.shares import Batching

FILE = "gossip_batches.json"
"""In a checkpoint: the batch size and the accumulation of every rank."""


class TrainerBatching:
    """A trainer's batch size and accumulation, as the script has set them and as the job has.

    Attributes:
        limit: what the script has set.
        resumed_from: the checkpoint that this rank has loaded, or None.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        args = trainer.args
        self._current = Batching(args.train_batch_size, args.gradient_accumulation_steps)
        self.limit = self._current
        self.resumed_from: str | None = None
        self._ranks: Sequence[Batching] = ()
        # Older trainers let the accelerator divide the loss.
        self._accelerator_accumulates = trainer.accelerator.gradient_accumulation_steps > 1

    def options(self, batch_size: int | None) -> dict[str, Any]:
        """Return the arguments by which a division of such batches follows the speeds."""
        is_usual = batch_size == self.limit.batch_size  # Other trainers rely on their accumulation.
        return {"lowers_accumulation": is_usual, "resumed": self._stored()}

    def follow(self, ranks: Sequence[Batching], mine: Batching) -> None:
        """Let the trainer compute what a division gives this rank."""
        self._ranks = ranks
        self._set(mine)

    def restore(self) -> None:
        """Give the trainer the script's settings again."""
        self._set(self.limit)

    def save(self) -> None:
        """Add the division to the checkpoint that the trainer has just saved on this machine."""
        args = self._trainer.args
        step = self._trainer.state.global_step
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
        trainer = self._trainer
        before = self._current
        self._current = batching
        if {batching.batch_size, before.batch_size} != {self.limit.batch_size}:
            trainer._train_batch_size = batching.batch_size
        if batching.accumulation != before.accumulation:
            trainer.args.gradient_accumulation_steps = batching.accumulation
            if self._accelerator_accumulates:
                trainer.accelerator.gradient_accumulation_steps = batching.accumulation
