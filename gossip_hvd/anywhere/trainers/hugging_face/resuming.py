"""Lets a trainer go on at the step of another machine, whose checkpoint it does not have.

The model, the optimizer and the schedule arrive in memory when training is about to begin. By then
the trainer has chosen its place in the data. So it begins once more, from a temporary checkpoint
that holds nothing but its counters, and skips the finished batches in its own way.
"""

from __future__ import annotations

import dataclasses
import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from transformers import TrainerState
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.run_folder import read_json
from gossip_hvd.anywhere.trainers.accelerate.attaching import plain
from gossip_hvd.anywhere.trainers.hugging_face.settings import settings_of
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.model.resuming import TorchLoopState

OWN_FIELDS = ("train_batch_size", "is_local_process_zero", "is_world_process_zero")
"""The fields of ``TrainerState`` that describe a machine, and not the job."""


class OtherStepError(BaseException):
    """The trainer must begin again at another step; a callback's ``except`` must not catch it."""


class TrainerLoopState(TorchLoopState):
    """A trainer's model, optimizer, schedule, loss scaler and counters.

    Args:
        trainer: one that is about to train.
        resumed_from: the checkpoint that this rank has loaded, or None.
    """

    def __init__(self, trainer: Any, resumed_from: str | None) -> None:
        parts = {
            "model": trainer.accelerator.unwrap_model(trainer.model),
            "optimizer": plain(trainer.optimizer),
            "schedule": trainer.lr_scheduler,
            "counters": _Counters(trainer),
        }
        super().__init__(parts)
        self._trainer = trainer
        self._resumed_from = resumed_from

    def settings(self) -> dict[str, str]:
        """Return the trainer's arguments and the configuration of its model."""
        return settings_of(self._trainer)

    def collect(self) -> Any:
        """Add the loss scaler, which only some machines may have."""
        scaler = self._trainer.accelerator.scaler
        return [super().collect(), scaler and scaler.state_dict()]

    def load(self, values: Any) -> None:
        """Load the result of ``collect``."""
        super().load(values[0])
        if values[1] and (scaler := self._trainer.accelerator.scaler) is not None:
            scaler.load_state_dict(values[1])

    def require_whole(self) -> None:
        """The trainer knows all its parts."""

    def before_giving(self) -> None:
        """Under one torchrun, DDP has replaced the checkpoint's weights by those of rank 0."""
        if self._resumed_from and not session.current().own_job:
            self._trainer._load_from_checkpoint(self._resumed_from)


class _Counters:
    """The trainer's ``state``: its step, its logs and its best metric."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, str]:
        return {"json": json.dumps(dataclasses.asdict(self._trainer.state), default=float)}

    def load_state_dict(self, saved: dict[str, str]) -> None:
        trainer = self._trainer
        fields = json.loads(saved["json"])
        fields |= {name: getattr(trainer.state, name) for name in OWN_FIELDS}
        if best := fields["best_model_checkpoint"]:
            own = Path(trainer.args.output_dir, Path(best).name)
            fields["best_model_checkpoint"] = f"{own}" if _is_complete(own) else None
        trainer.state = TrainerState(**fields)


@contextmanager
def position_of(trainer: Any) -> Iterator[str]:
    """Yield a checkpoint with the trainer's counters, from which it loads nothing else."""
    made_schedule = trainer._created_lr_scheduler
    trainer._created_lr_scheduler = False
    trainer._load_from_checkpoint = lambda *_, **__: None  # FSDP would load its shards again.
    if trainer.is_fsdp_enabled:  # It would also wrap the layers again, and replace the parameters.
        prepare = trainer.accelerator.prepare
        trainer.accelerator.prepare = lambda *parts, **how: (
            parts if parts[0] is trainer.model else prepare(*parts, **how)
        )
    try:
        with tempfile.TemporaryDirectory() as folder:
            trainer.state.save_to_json(f"{Path(folder, TRAINER_STATE_NAME)}")
            yield folder
    finally:
        trainer._created_lr_scheduler = made_schedule
        del trainer._load_from_checkpoint
        vars(trainer.accelerator).pop("prepare", None)


def usable_checkpoint(asked: Any, output_dir: str) -> Any:
    """Return the checkpoint from which this rank resumes; all ranks must call.

    A machine may have a new disk, or may have been killed while it saved. It then takes its newest
    complete checkpoint, or none, and gets the rest from the machine that is furthest. If no machine
    has a checkpoint, the argument is returned, so that the trainer refuses it as always.

    Args:
        asked: the argument ``resume_from_checkpoint`` of ``train``.
        output_dir: where ``True`` looks for the newest checkpoint.
    """
    current = session.current()
    found = None
    if asked is True:
        found = _newest_in(Path(output_dir), below=None)
    elif asked and _is_complete(Path(asked)):
        found = asked
    elif asked and (step := _step_of(Path(asked))) is not None:
        found = _newest_in(Path(asked).parent, below=step)
    anywhere = any(gather_values(current.world, bool(found), "train")) or current.roster.is_joining
    # A script that has looked for the last checkpoint finds one that was cut short.
    was_cut_short = asked and asked is not True and Path(asked).is_dir() and _step_of(Path(asked))
    if asked and not (anywhere or (was_cut_short and current.own_job)):
        return asked
    if asked and asked not in (True, found) and current.world.rank == current.node_ranks[0]:
        messages.warn(
            "incomplete checkpoint",
            f"the checkpoint {asked} is missing or incomplete on this machine, which goes on with "
            f"{found or 'the untrained model'} unless another machine is further.",
        )
    return found


def complete_checkpoints(folder: Path) -> list[Path]:
    """Return the checkpoints in an output folder that a trainer has written to their end."""
    return [one for one in folder.glob("*") if _step_of(one) is not None and _is_complete(one)]


def step_in(checkpoint: str | None) -> int:
    """Return the steps that a checkpoint has behind it; 0 if it has no counters, or is None."""
    counters = read_json(Path(checkpoint, TRAINER_STATE_NAME)) if checkpoint else None
    return int(counters["global_step"]) if counters else 0


def _newest_in(folder: Path, below: int | None) -> str | None:
    steps = {_step_of(one): one for one in complete_checkpoints(folder)}
    usable = [step for step in steps if step is not None and (below is None or step < below)]
    return f"{steps[max(usable)]}" if usable else None


def _step_of(folder: Path) -> int | None:
    prefix, _, step = folder.name.rpartition("-")
    return int(step) if prefix == PREFIX_CHECKPOINT_DIR and step.isdecimal() else None


def _is_complete(folder: Path) -> bool:
    """The trainer writes its counters last."""
    try:
        json.loads((folder / TRAINER_STATE_NAME).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return False
    return True
