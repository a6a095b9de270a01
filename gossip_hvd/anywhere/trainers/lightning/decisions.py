"""Makes validating, saving and stopping decisions of the job, whichever callback asks for them.

All ranks pass the same *places*: the end of each optimizer step, and the end of each epoch. What a
rank's trainer is about to do there is only a wish, which goes to the job's ``TrainingLoop``. A rank
without wishes waits for nobody. If there are any, all ranks meet at one place, merge their replicas
and do the same. A rank meets the others as soon as a callback needs them, for example to save, and
at the latest when all callbacks have run. So the order of the callbacks does not matter.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from typing import Any

from gossip_hvd import messages
from gossip_hvd.anywhere.loop.training_loop import EVALUATE, SAVE, STOP, TrainingLoop
from gossip_hvd.anywhere.trainers.final_model import keep_one_model
from gossip_hvd.anywhere.trainers.lightning import checkpoints
from gossip_hvd.anywhere.trainers.lightning.metrics import JobMetrics
from gossip_hvd.anywhere.trainers.lightning.patches import Patches
from gossip_hvd.anywhere.trainers.lightning.replicas import Replicas
from gossip_hvd.anywhere.trainers.lightning.stream_ends import END_EPOCH, StreamEnds
from gossip_hvd.job import session

# SAVE and STOP come from SIGTERM and from ``request_stop``; these come from the trainer.
SHOULD_STOP = "should_stop"
CHECKPOINT = "checkpoint"
METRICS = "metrics"

BY_CLOCK = "timed checkpoint"

STEP = "step"
BATCH = "batch"
EPOCH = "epoch"
"""What has just ended at a place. A batch within a step counts where Lightning spans the job."""


class Decisions:
    """One rank's part in the decisions of one call of ``fit``; all ranks must create it.

    Args:
        trainer: one that is about to run its first epoch.
        patches: those of this ``fit``.
        loop: one that has begun.
        replicas: merges the model.
        spans_job: whether Lightning's own collectives reach all machines. Then its callbacks save
            on all ranks at once by themselves.
        has_own_rows: whether machines that meet by address each read batches of their own.
    """

    def __init__(
        self,
        trainer: Any,
        patches: Patches,
        loop: TrainingLoop,
        replicas: Replicas,
        spans_job: bool,
        *,
        has_own_rows: bool,
    ) -> None:
        self._trainer = trainer
        self._patches = patches
        self._loop = loop
        self._replicas = replicas
        self._spans_job = spans_job
        self._place: str | None = None
        self._decided: frozenset[str] | None = None  # at this place, once the ranks could meet
        self._unmerged_saves: list[Callable[[], None]] = []
        self._saved_step = -1
        self._stops = False
        self._is_acting = False
        self._is_validating = False
        self._has_metrics = False
        savers = [] if spans_job else checkpoints.savers_of(trainer)
        timed = (one for one in savers if one._train_time_interval)
        self._timed = {f"{BY_CLOCK} {number}": one for number, one in enumerate(timed)}
        self._saved_at = dict.fromkeys(self._timed, time.monotonic())
        self._metrics = JobMetrics(trainer, patches, loop) if session.current().own_job else None
        self._streams = StreamEnds(trainer, patches, loop) if has_own_rows else None
        self._follow_loops()
        self._withhold_stop()  # A resumed Timer may have run out already.
        if not loop.has_joined:
            self._act(loop.decide_now())

    def _follow_loops(self) -> None:
        trainer = self._trainer
        wrap = self._patches.wrap
        fit_loop = trainer.fit_loop
        epoch_loop = trainer.fit_loop.epoch_loop
        wrap(fit_loop, "on_advance_start", self._begin_epoch)
        wrap(epoch_loop, "advance", self._run_batch)
        wrap(epoch_loop, "on_advance_end", self._validate_if_decided)
        wrap(fit_loop, "on_advance_end", self._end_epoch)
        wrap(fit_loop, "on_run_end", self._end_training)
        wrap(trainer, "save_checkpoint", self._save_checkpoint)
        if not self._spans_job:
            wrap(fit_loop, "on_run_start", self._without_stop)
            wrap(epoch_loop, "on_run_start", self._without_stop)
        if self._metrics is not None:
            wrap(epoch_loop, "_get_monitor_value", self._with_job_metrics)
            for monitor in checkpoints.monitors_of(trainer):
                wrap(monitor, "on_train_epoch_end", self._with_job_metrics)

    # Places ------------------------------------------------------------------------------------

    def _open(self, place: str) -> None:
        self._place = place
        self._decided = None
        self._has_metrics = False

    def _meet(self, wishes: Collection[str] = ()) -> bool:
        """Return whether all ranks are at this place, with merged replicas."""
        self._loop.wish(wishes)
        if self._decided is None:
            self._decided = self._loop.after_step() if self._place == STEP else self._loop.decide()
            if self._decided:
                self._replicas.merge()
        return bool(self._decided)

    def _close(self) -> frozenset[str]:
        """Leave the place, now that all callbacks have run; returns what the job has decided."""
        decided = frozenset[str]()
        if self._meet():  # Ranks that have come early may have further wishes by now.
            decided = self._loop.decide_now() | (self._decided or decided)
        self._place = None
        self._act(decided)
        return decided

    def _act(self, decided: frozenset[str]) -> None:
        """Save, leave and stop; all ranks are here, with merged replicas."""
        trainer = self._trainer
        self._is_acting = True
        for key in sorted(decided & self._timed.keys()):
            self._save_by_clock(key)
        while decided and self._unmerged_saves:
            self._unmerged_saves.pop(0)()
            self._saved_step = trainer.global_step
        lacks_one = self._saved_step != trainer.global_step and checkpoints.savers_of(trainer)
        others_save = CHECKPOINT in decided or any(
            wish.startswith(BY_CLOCK) for wish in decided - self._timed.keys()
        )
        if SAVE in decided or (others_save and lacks_one):
            path = checkpoints.save_last(trainer, is_final=STOP in decided)
            if SAVE in decided and trainer.is_global_zero:
                messages.show(f"the checkpoint of step {trainer.global_step} is {path}")
        self._is_acting = False
        if SAVE in decided:
            self._loop.leave_if_told()
        if STOP in decided:
            self._patches.set(trainer.fit_loop, "min_epochs", 0)
            self._patches.set(trainer.fit_loop.epoch_loop, "min_steps", None)
        if decided & {STOP, SHOULD_STOP}:
            self._stops = True
            trainer.should_stop = True

    # Steps and epochs --------------------------------------------------------------------------

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        if self._trainer.fit_loop._should_reload_train_dl:  # All ranks make new loaders together.
            self._loop.before_step(self._trainer.global_step)
        begin()

    def _run_batch(self, run: Callable[[Any], None], fetcher: Any) -> None:
        if self._trainer.reload_dataloaders_every_n_epochs:
            self._loop.before_closed_step()
        else:
            self._loop.before_step(self._trainer.global_step)
        if self._streams is None:
            run(fetcher)
        else:
            self._streams.run_batch(run, fetcher)

    def begin_batch(self) -> None:
        """The trainer has fetched a batch."""
        if self._streams is not None:
            self._streams.begin_batch()

    def end_batch(self) -> None:
        """Open the place after a batch, before the other callbacks run."""
        trainer = self._trainer
        for saver in self._timed.values():
            saver._last_time_checked = None  # It does not go by this machine's clock.
        if trainer.fit_loop._should_accumulate():
            if self._spans_job:
                self._open(BATCH)
            return
        self._open(STEP)
        for key, saver in self._timed.items():
            if time.monotonic() - self._saved_at[key] >= saver._train_time_interval.total_seconds():
                self._loop.wish([key])
        if self._metrics is not None:
            self._metrics.forget()
            if not self._spans_job:
                self._metrics.warn_of_sums()
            monitors = checkpoints.monitors_of(trainer)
            periods = (getattr(one, "_every_n_train_steps", 0) for one in monitors)
            if any(period and trainer.global_step % period == 0 for period in periods):
                self._with_job_metrics(lambda: None)

    def _validate_if_decided(self, end_batch: Callable[[Any], None], fetcher: Any) -> None:
        trainer = self._trainer
        epoch_loop = trainer.fit_loop.epoch_loop
        self._withhold_stop()
        if epoch_loop._should_check_val_fx(fetcher):
            self._loop.wish([EVALUATE])
        decided = self._close() if self._place else frozenset()
        self._loop.wish(decided & {END_EPOCH})  # That is for the start of a batch.
        # Lightning also validates before it stops.
        validates = EVALUATE in decided or (
            self._stops and epoch_loop._should_check_val_fx(fetcher)
        )
        if validates and self._metrics is not None:
            self._metrics.forget()
        with Patches() as patches:
            patches.set(epoch_loop, "_should_check_val_fx", lambda _: validates)
            patches.set(self, "_is_validating", validates)
            end_batch(fetcher)
        self._withhold_stop()
        if validates:
            decided = self._loop.decide_now()
            self._loop.wish(decided & {END_EPOCH})
            self._act(decided)
        trainer.should_stop |= self._stops

    def end_validation(self) -> None:
        """Agree on the metrics of a validation that the job has decided on."""
        if self._is_validating and self._metrics is not None:
            self._metrics.agree()

    def _end_epoch(self, end_epoch: Callable[[], None]) -> None:
        self._open(EPOCH)
        if self._metrics is not None:
            self._metrics.forget()
        end_epoch()
        self._withhold_stop()
        self._loop.wish(self._close() & {EVALUATE})  # That is for the end of a step.

    def _end_training(self, run_hooks: Callable[[], None]) -> None:
        run_hooks()
        keep_one_model(self._trainer.lightning_module)

    # What callbacks ask for --------------------------------------------------------------------

    def _withhold_stop(self) -> None:
        trainer = self._trainer
        if trainer.should_stop and not self._stops and trainer.fit_loop._can_stop_early:
            trainer.should_stop = False
            self._loop.wish([SHOULD_STOP])

    def _without_stop(self, run_hooks: Callable[..., None], *arguments: Any) -> None:
        run_hooks(*arguments)
        self._withhold_stop()

    def _with_job_metrics(self, act: Callable[..., Any], *arguments: Any) -> Any:
        """Agree on the metrics, and call what acts on them; all ranks come here alike."""
        assert self._metrics is not None
        if self._place:
            self._meet([METRICS])
        if not (self._place and self._has_metrics):
            self._metrics.agree()
            self._has_metrics = True
        return act(*arguments)

    def _save_by_clock(self, key: str) -> None:
        trainer = self._trainer
        saver = self._timed[key]
        if saver.monitor and self._metrics is not None:
            self._metrics.agree()
        saver._last_time_checked = -math.inf
        self._saved_at[key] = time.monotonic()
        saver.on_train_batch_end(
            trainer, trainer.lightning_module, None, None, trainer.fit_loop.batch_idx
        )
        saver._last_time_checked = None

    def _save_checkpoint(self, save: Callable[..., None], *arguments: Any, **options: Any) -> None:
        """Save the merged model, and let the other machines save theirs."""
        if self._spans_job:
            self._replicas.merge()
        elif self._place:
            self._meet([CHECKPOINT])
        elif not self._is_acting and (self._replicas.differ or self._is_validating):
            self._loop.wish([CHECKPOINT])
        save(*arguments, **options)
        if not self._replicas.differ:
            self._saved_step = self._trainer.global_step
            return
        self._unmerged_saves.append(lambda: save(*arguments, **options))
        self._warn_once(
            "a checkpoint was saved inside a step, or while other machines were ahead. It holds "
            "this machine's replica, and is replaced by the merged model of one of the next steps."
        )

    def _warn_once(self, text: str) -> None:
        if self._trainer.is_global_zero:
            messages.warn(f"Lightning: {text}", text, once_for=self)
