"""The callback that prints the start of a ``Trainer`` under ``run``, and logs the job's status."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import transformers

from gossip_hvd.job import screen, session
from gossip_hvd.torch.trainers.automatic import announcing


@contextmanager
def shown_on_screen(trainer: Any, options: dict[str, Any]) -> Iterator[None]:
    """Give a trainer the callback for one call of ``train``, which has these options of attach."""
    screen.collect_start_lines()
    callback = _Screen(trainer, options)
    trainer.callback_handler.callbacks.insert(0, callback)
    try:
        yield
    finally:
        trainer.remove_callback(callback)


class _Screen(transformers.TrainerCallback):  # type: ignore[misc]
    """Comes first, so that the callbacks that record the logs see the job's status in them."""

    def __init__(self, trainer: Any, options: dict[str, Any]) -> None:
        self._trainer = trainer
        self._options = options
        self._has_begun = False

    def on_step_begin(self, args: Any, *_: Any, **__: Any) -> None:
        if not self._has_begun:
            self._has_begun = True
            name = type(self._trainer).__name__
            announcing.announce_training(name, self._trainer.model.parameters())
            announcing.tell_samples(args.train_batch_size * args.gradient_accumulation_steps)

    def on_step_end(self, *_: Any, **__: Any) -> None:
        announcing.announce_additions(self._options)

    def on_log(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **_: Any) -> None:
        status = session.current().status
        if "loss" in logs and status is not None:
            values = status.news()
            logs.update(values)
            for entry in state.log_history[-1:]:
                entry.update(values)
