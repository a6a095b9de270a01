"""Gives every Hugging Face ``Trainer`` of a program under ``run`` what ``attach`` would give it."""

from __future__ import annotations

from collections.abc import Sized
from functools import cache
from typing import Any, NoReturn

import transformers

from gossip_hvd import messages
from gossip_hvd.anywhere.data.row_sample import Reading
from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.anywhere.supervisor.unattached import stop_program
from gossip_hvd.anywhere.trainers.automatic.beginning import begin_training, require_same_data
from gossip_hvd.anywhere.trainers.automatic.hugging_face_screen import shown_on_screen
from gossip_hvd.anywhere.trainers.automatic.training import Training, shaping_steps
from gossip_hvd.anywhere.trainers.hugging_face.resuming import complete_checkpoints, step_in
from gossip_hvd.anywhere.trainers.hugging_face.settings import settings_of
from gossip_hvd.anywhere.trainers.hugging_face.trainer import Setup, extend
from gossip_hvd.minimum_versions import release

OLDEST = (4, 41)
NEWEST = (5, 27)
"""The first and the last release of transformers that the adapter is tested with."""

NEEDED = (
    "_inner_training_loop",
    "_load_from_checkpoint",
    "_maybe_log_save_evaluate",
    "get_train_dataloader",
    "is_world_process_zero",
)
"""The methods of ``Trainer`` on which the adapter relies."""

SETTINGS = (
    "learning_rate",
    "lr_scheduler_type",
    "max_steps",
    "num_train_epochs",
    "optim",
    "seed",
    "weight_decay",
)
"""The marker holds their values as they are, and those of all other settings as text."""


def adopt(trainer: Any) -> None:
    """Prepare a trainer that has just been made. It meets the others only if it trains."""
    if current_task() and not isinstance(trainer, _UnderRun):
        require_supported_version()
        task = current_task()  # A later ``attach`` of the script replaces this setup.
        kind: type = type(extend(trainer, Setup(task["options"], task["data"])))
        trainer.__class__ = _subclass_of(kind)


@cache
def require_supported_version() -> None:
    """Stop the program if the installed transformers lacks what the adapter needs."""
    version = transformers.__version__
    tested = f"transformers {'.'.join(map(str, OLDEST))} to {'.'.join(map(str, NEWEST))}"
    missing = [name for name in NEEDED if not hasattr(transformers.Trainer, name)]
    if missing or release(version) < OLDEST:
        why = f"its Trainer has no method {missing[0]}" if missing else "it is too old"
        stop_program(f"run cannot attach to transformers {version}: {why}. Install {tested}.")
    if release(version) > NEWEST:
        messages.warn(
            "untested version", f"run is tested with {tested}, and this machine has {version}."
        )


@cache
def _subclass_of(kind: type) -> type:
    return type(kind.__name__, (_UnderRun, kind), {"__module__": kind.__module__})


_Trainer: Any = object
"""Stands for the trainer's class with the methods of ``GossipTrainer``."""


class _UnderRun(_Trainer):  # type: ignore[misc]
    """Shows the training on the screen of ``run``, and resumes by itself."""

    _gossip_first_step = 0
    _gossip_last_step: int | None = None

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Train, from the last checkpoint if an earlier start was cut short."""
        self._start_job()
        output = self.args.output_dir
        training = Training(output, _settings_of(self))
        checkpoint = begin_training(
            training, self.model, complete_checkpoints, resume_from_checkpoint, [output]
        )
        given = self.args
        rows = given.world_size * given.train_batch_size * given.gradient_accumulation_steps
        reading = Reading(self.train_dataset, num_workers=given.dataloader_num_workers)
        require_same_data(training, [reading], rows)
        self._gossip_last_step = training.last_step
        with shown_on_screen(self, dict(self._gossip_setup.options)):
            result = super().train(checkpoint, *args, **kwargs)
        training.end(self._gossip_first_step, self.state.global_step)
        return result

    def _inner_training_loop(self, *args: Any, **kwargs: Any) -> Any:
        self._gossip_first_step = step_in(kwargs.get("resume_from_checkpoint"))
        # The trainer plans its epochs before it loads its counters.
        self.state.global_step = self._gossip_first_step
        return super()._inner_training_loop(*args, **kwargs)

    def set_initial_training_values(self, *args: Any, **kwargs: Any) -> Any:
        """Plan no epoch for a finished training, to which the trainer would add a step."""
        epochs, *others, max_steps = super().set_initial_training_values(*args, **kwargs)
        if self.state.global_step >= (self._gossip_last_step or max_steps):
            epochs = 0
        return (epochs, *others, max_steps)

    def hyperparameter_search(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Stop the program, since its machines would train one model with different values."""
        stop_program(
            "run cannot train hyperparameter_search: each machine would draw its own values for "
            "a trial that they train together. Trials are independent, so search without run, on "
            "each machine by itself or with a shared storage of Optuna. Then give the best values "
            "to a program under run."
        )


def _settings_of(trainer: Any) -> dict[str, object]:
    settings: dict[str, object] = {**shaping_steps(settings_of(trainer))}
    settings |= {name: getattr(trainer.args, name, None) for name in SETTINGS}
    config = getattr(trainer.model, "config", None)
    settings["the model"] = getattr(config, "name_or_path", None)
    data = trainer.train_dataset
    settings["the number of samples"] = len(data) if isinstance(data, Sized) else None
    return settings
