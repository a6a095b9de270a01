"""The callback that prints the start of a ``Trainer`` under ``run``, and logs the job's status."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import transformers

from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.terminal.status import status_of
from gossip_hvd.anywhere.trainers.automatic import announcing
from gossip_hvd.anywhere.trainers.automatic.last_checkpoint import save_before_ending
from gossip_hvd.anywhere.trainers.hugging_face.resuming import complete_checkpoints
from gossip_hvd.errors import NodeLostError
from gossip_hvd.job import session

PRINTERS = (transformers.ProgressCallback, transformers.PrinterCallback)
"""The callbacks that print the logs in the terminal, which has the status line already."""


@contextmanager
def shown_on_screen(trainer: Any, options: Mapping[str, Any]) -> Iterator[None]:
    """Give a trainer the callbacks for one call of ``train`` with these options of attach."""
    screen.collect_start_lines()
    own = _Screen(trainer, options)
    callbacks = [own]
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, PRINTERS):
            callbacks += [_OnLog(own.hide_status), callback, _OnLog(own.add_status)]
        else:
            callbacks.append(callback)
    trainer.callback_handler.callbacks = callbacks
    try:
        yield
    except NodeLostError:
        save_before_ending(trainer.state.global_step, partial(_save_checkpoint, trainer))
        raise
    finally:
        every = trainer.callback_handler.callbacks
        every[:] = [one for one in every if not isinstance(one, _Screen | _OnLog)]


def _save_checkpoint(trainer: Any) -> Path:
    """Save the checkpoint of the trainer's last step, unless there is a merged one."""
    folder = Path(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
    if folder not in complete_checkpoints(folder.parent):
        trainer._save_checkpoint(trainer.model_wrapped, None)
    return folder


class _OnLog(transformers.TrainerCallback):  # type: ignore[misc]
    """Changes the logs for the callbacks that come after it."""

    def __init__(self, change: Callable[[dict[str, Any]], None]) -> None:
        self._change = change

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
        self._change(logs)


class _Screen(transformers.TrainerCallback):  # type: ignore[misc]
    """Comes first, so that the callbacks that record the logs see the job's status in them."""

    def __init__(self, trainer: Any, options: Mapping[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self._has_begun = False
        self._status: dict[str, float] = {}  # for the present log

    def on_step_begin(self, args: Any, *_: Any, **__: Any) -> None:
        if not self._has_begun:
            self._has_begun = True
            name = type(self._trainer).__name__
            announcing.announce_training(name, self._trainer.model.parameters())
            announcing.tell_samples(args.train_batch_size * args.gradient_accumulation_steps)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        announcing.announce_additions(self._options)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
        status = status_of(session.current())
        self._status = status.news() if "loss" in logs and status is not None else {}
        self.add_status(logs)
        for entry in state.log_history[-1:]:
            self.add_status(entry)

    def add_status(self, logs: dict[str, Any]) -> None:
        logs.update(self._status)

    def hide_status(self, logs: dict[str, Any]) -> None:
        for name in self._status:
            logs.pop(name, None)
