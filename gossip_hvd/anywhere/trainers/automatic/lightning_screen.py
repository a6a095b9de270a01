"""The hooks that print the start of a Lightning ``fit`` under ``run``, and log the job's status."""

from __future__ import annotations

from typing import Any

from gossip_hvd.anywhere.terminal import screen
from gossip_hvd.anywhere.terminal.status import status_of
from gossip_hvd.anywhere.trainers.automatic import announcing
from gossip_hvd.anywhere.trainers.automatic.last_checkpoint import save_before_ending
from gossip_hvd.anywhere.trainers.lightning import Attaching
from gossip_hvd.anywhere.trainers.lightning.checkpoints import save_last
from gossip_hvd.errors import NodeLostError
from gossip_hvd.job import session


class ScreenHooks:
    """A base class of the callback that ``run`` adds."""

    _has_begun = False

    def collect_start_lines(self) -> None:
        """Collect what other code says about this training; call it before gossip is attached."""
        self._has_begun = False
        screen.collect_start_lines()

    def on_train_batch_start(self, trainer: Any, module: Any, *_: Any) -> None:
        """Before the first batch, say what the job trains."""
        if self._has_begun:
            return
        self._has_begun = True
        batch_size = getattr(trainer.train_dataloader, "batch_size", None)
        announcing.tell_samples(batch_size and batch_size * trainer.accumulate_grad_batches)
        announcing.announce_training(type(module).__name__, module.parameters())

    def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
        """Give the job's status to the loggers, in a step that the trainer logs."""
        if not trainer.fit_loop._should_accumulate():
            announcing.announce_additions(_gossip_of(trainer)._options)
        status = status_of(session.current())
        if status and trainer._logger_connector.should_update_logs and (values := status.news()):
            for logger in trainer.loggers:
                logger.log_metrics(values, step=trainer.fit_loop.epoch_loop._batches_that_stepped)

    def on_exception(self, trainer: Any, module: Any, error: BaseException) -> None:
        """Save if this machine is cut off from the job."""
        if isinstance(error, NodeLostError) and self._has_begun:
            save_before_ending(trainer.global_step, lambda: save_last(trainer, is_final=True))

    def on_train_end(self, *_: Any) -> None:
        """Hand over the steps and the time."""
        announcing.end_training()


def _gossip_of(trainer: Any) -> Any:
    return next(one for one in trainer.callbacks if isinstance(one, Attaching))
