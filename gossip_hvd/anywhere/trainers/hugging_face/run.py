"""Follows one call of ``Trainer.train``, and tells the job's ``TrainingLoop`` of its events.

A training takes this course:

    _begin                  attach gossip; all machines take the state of the furthest one
    for each epoch:
        _begin_epoch        the data take the epoch's order
        for each step:
            let_machines_join
            ...             the trainer's passes and its optimizer step
            _end_step
            log_decide_and_act      the job decides whether to evaluate, save or stop
        log_decide_and_act
    _share_best_model       after a last merge of the replicas

The trainer's callbacks decide by setting flags of its ``control``. Here these flags are only one
machine's wishes. They are taken away once all callbacks have run, and what the job decides is put
in their place. So the order of the callbacks does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

from gossip_hvd import messages
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.loop.training_loop import (
    EVALUATE,
    SAVE,
    STOP,
    TrainingLoop,
)
from gossip_hvd.anywhere.trainers.accelerate.attaching import follow_accumulation, plain
from gossip_hvd.anywhere.trainers.accelerate.ranks import follow_job_size
from gossip_hvd.anywhere.trainers.final_model import keep_one_model
from gossip_hvd.anywhere.trainers.hugging_face.data import JobData
from gossip_hvd.anywhere.trainers.hugging_face.logs import TrainerLogs
from gossip_hvd.anywhere.trainers.hugging_face.resuming import OtherStepError, TrainerLoopState
from gossip_hvd.anywhere.trainers.hugging_face.same_batch import SameBatchData
from gossip_hvd.anywhere.trainers.last_resort import WholeStep, with_last_resort
from gossip_hvd.job import session
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.model.averaging import average_parameters
from gossip_hvd.torch.core.model.buffers import broadcast_model

END_EPOCH = "end the epoch"
NEW_MAIN = "another main process"

FLAGS = {
    EVALUATE: "should_evaluate",
    SAVE: "should_save",
    STOP: "should_training_stop",
    END_EPOCH: "should_epoch_stop",
}
"""The attribute of ``TrainerControl`` for each wish."""


class TrainerRun:
    """One rank's part, from the trainer's first event to the end of ``train``.

    Args:
        trainer: its callback handler reports to this object until ``close``.
        options: those of ``ddp.attach``.
        data: the training data of machines that meet by address; None in other jobs.
        resumed_from: the checkpoint that this rank has loaded, or None.
    """

    _loop: TrainingLoop

    def __init__(
        self,
        trainer: Any,
        options: Mapping[str, Any],
        data: JobData | None,
        resumed_from: str | None,
    ) -> None:
        self._trainer = trainer
        self._options = options
        self._data = data
        self._resumed_from = resumed_from
        if data is not None:
            data.resume_from(resumed_from)
        self._logs: TrainerLogs | None = None
        self._has_begun = False
        self._has_stepped = False  # since the last decision
        self._has_stopped = False
        self._replicas_differ = False
        self._is_acting = False  # on a decision of the job
        self._steps_in_epoch = 0
        self._depth = 0
        # Those before the callbacks get the event's arguments, and those after them the control.
        self._before_callbacks: dict[str, Callable[..., None]] = {
            "on_train_begin": self._begin_training,
            "on_step_begin": self._begin_step,
            "on_step_end": self._end_step,
            "on_log": self._complete_logs,
            "on_evaluate": self._share_metrics,
            "on_save": self._complete_checkpoint,
            "on_train_end": self._share_best_model,
        }
        self._after_callbacks: dict[str, Callable[[Any], None]] = {
            "on_epoch_begin": self._begin_epoch,
            "on_substep_end": self._postpone_stop,
            "on_evaluate": self._agree_on_saving,
            "on_train_end": self._keep_one_model,
        }
        self._call_callbacks = trainer.callback_handler.call_event
        trainer.callback_handler.call_event = self._event

    def close(self) -> None:
        """Leave the trainer as it was."""
        trainer = self._trainer
        del trainer.callback_handler.call_event
        trainer._gossip_run = None
        if self._logs is not None:
            self._logs.close()
        if self._data is not None:
            self._data.end_training()
        if self._has_begun:
            self._loop.end()

    def _event(self, event: str, args: Any, state: Any, control: Any, **given: Any) -> Any:
        """Run the callbacks between this object's two handlers of the event, if it has them."""
        is_trainers = not self._depth  # Otherwise a callback evaluates or logs by itself.
        self._depth += 1
        try:
            if is_trainers and (before := self._before_callbacks.get(event)):
                before(**given)
            control = self._call_callbacks(event, args, state, control, **given)
            if is_trainers and (after := self._after_callbacks.get(event)):
                after(control)
        finally:
            self._depth -= 1
        return control

    # The start ---------------------------------------------------------------------------------

    def _begin_training(self) -> None:
        if not self._has_begun:
            self._begin()
        if self._data is not None:
            self._logs = TrainerLogs(self._trainer, self._data)

    def _begin(self) -> None:
        """Attach gossip, and take up the state of the furthest machine or of the running job.

        Raises:
            OtherStepError: if the trainer must resume at another step than it has prepared for.
        """
        trainer = self._trainer
        optimizer = plain(trainer.optimizer)
        options = {**self._options, "same_batch": bool(self._data and self._data.is_same_batch)}
        if not is_distributed(optimizer):
            chosen = with_last_resort(options, [optimizer], self._whole_step)
            ddp.attach(trainer.model_wrapped, optimizer, **chosen)
            follow_accumulation(trainer.accelerator)
        follow_job_size()
        sample_weight_of(session.current()).offers_same_batch = self._data is not None
        if self._data is None:
            sample_weight_of(
                session.current()
            ).how_to_divide = (
                "Let the machines meet by GOSSIP_HVD_MEET, so that the trainer's batches can differ"
            )
        state = TrainerLoopState(trainer, self._resumed_from)
        self._loop = TrainingLoop(state, saves=True, same_batch=options["same_batch"])
        self._has_begun = True
        plan = {"the number of optimizer steps": trainer.state.max_steps}
        step = self._loop.begin(trainer.state.global_step, plan)
        current = session.current()
        # After ``evaluate``, Accelerate takes the model for wrapped already, and makes no DDP.
        lacks_ddp = trainer.model_wrapped is trainer.model and trainer.args.world_size > 1
        if lacks_ddp and isinstance(optimizer.gossip, ddp.Attached) and not current.own_job:
            optimizer.gossip.broadcast_parameters()
        if step and not self._loop.has_joined:
            optimizer.gossip.begin_at(step)
        if self._data is not None:
            self._data.begin_training(step)
        # Where the trainer's process group spans the job, its ranks must all prepare once more.
        spans_job = trainer.args.world_size > len(current.node_ranks)
        if self._loop.has_received or (self._loop.was_uneven and spans_job):
            raise OtherStepError

    def _whole_step(self) -> WholeStep:
        return cast(SameBatchData, self._data).whole_step()

    # Steps -------------------------------------------------------------------------------------

    def _begin_epoch(self, control: Any) -> None:
        self._steps_in_epoch = 0
        if self._data is not None:
            self._data.begin_epoch(self._trainer.state.global_step)

    def let_machines_join(self) -> None:
        """Call it before the trainer's next step; further calls before that step do nothing."""
        self._loop.before_step(self._trainer.state.global_step)

    def _begin_step(self) -> None:
        self.let_machines_join()
        if self._data is not None and not self._steps_in_epoch:
            self._data.begin_first_step(self._trainer.state.global_step)

    def _postpone_stop(self, control: Any) -> None:
        self._loop.wish(_take_flags(control, (STOP, END_EPOCH)))  # Not in the middle of a step.

    def _end_step(self) -> None:
        self._has_stepped = True
        self._replicas_differ = True
        self._steps_in_epoch += 1

    def log_decide_and_act(self, log_evaluate_and_save: Callable[[], None]) -> None:
        """Take the place of the trainer's method that follows each step and each epoch."""
        wishes = _take_flags(self._trainer.control, (EVALUATE, SAVE))
        log_evaluate_and_save()  # It only logs now; callbacks may wish more when they see the logs.
        wishes += _take_flags(self._trainer.control, FLAGS)
        if self._logs is not None and self._logs.has_become_main:
            wishes.append(NEW_MAIN)
        if not (decided := self._decide(wishes)):
            return
        if self._logs is not None:
            self._logs.meet(self._loop.gather, has_new_main=NEW_MAIN in decided)
        self._apply(decided)
        self._is_acting = True
        try:
            log_evaluate_and_save()
        finally:
            self._is_acting = False
        self._loop.leave_if_told()
        if decided & {EVALUATE, SAVE}:  # Callbacks stop early when they see metrics or checkpoints.
            self._agree_on(self._trainer.control, (STOP, END_EPOCH))

    def _decide(self, wishes: list[str]) -> frozenset[str]:
        loop = self._loop
        if self._has_stepped:
            self._has_stepped = False
            return loop.after_step(wishes)
        wishes = [wish for wish in wishes if wish != END_EPOCH]  # This is the end of one.
        if self._has_stopped:
            return loop.decide_now([*wishes, STOP])
        if self._data is None or self._data.epochs_end_together:
            return loop.decide(wishes)
        if STOP in wishes and not self._steps_in_epoch:  # This machine has no data left.
            self._trainer.control.should_training_stop = True
        loop.wish(wishes)
        return frozenset()

    def _agree_on(self, control: Any, kinds: Collection[str]) -> None:
        self._apply(self._loop.decide_now(_take_flags(control, kinds)), control)

    def _apply(self, decided: frozenset[str], control: Any = None) -> None:
        for wish in decided & FLAGS.keys():
            setattr(control or self._trainer.control, FLAGS[wish], True)
        self._has_stopped |= STOP in decided
        if decided & {EVALUATE, SAVE, STOP}:
            self.merge()

    def merge(self) -> None:
        """Make one model of the replicas, unless they are equal; all ranks must call."""
        if self._replicas_differ:
            copies = self._trainer.args.ddp_broadcast_buffers is not False
            average_parameters(self._trainer.model, buffers="auto" if copies else "statistics")
            self._replicas_differ = False

    def _complete_checkpoint(self) -> None:
        if self._data is not None:
            self._data.save()

    # Metrics and logs --------------------------------------------------------------------------

    def _share_metrics(self, metrics: dict[str, Any]) -> None:
        """Give all machines the main process's metrics; those of sampled texts differ."""
        if self._is_acting:
            numbers = {name: float(v) for name, v in metrics.items() if _is_number(v)}
            first = self._loop.gather(numbers)[0]
            metrics.update({n: v for n, v in first.items() if numbers.get(n) != v})

    def _agree_on_saving(self, control: Any) -> None:
        if self._is_acting:
            self._agree_on(control, (SAVE,))

    def _complete_logs(self, logs: dict[str, Any]) -> None:
        is_last = {"train_loss", "train_runtime"} <= logs.keys()
        if is_last:
            self.merge()  # Before the trainer loads its best checkpoint.
        if self._logs is not None:
            self._logs.complete(logs, is_last=is_last)

    # The end -----------------------------------------------------------------------------------

    def _share_best_model(self) -> None:
        """Share the best checkpoint: a machine that has joined later may lack it."""
        self.merge()
        trainer = self._trainer
        state = trainer.state
        wants_best = bool(trainer.args.load_best_model_at_end and state.best_metric is not None)
        every = self._loop.gather([wants_best, wants_best and bool(state.best_model_checkpoint)])
        if loaded := [rank for rank, (_, has_loaded) in enumerate(every) if has_loaded]:
            broadcast_model(trainer.model, loaded[0])
        elif any(wanted for wanted, _ in every) and session.current().own_job:
            messages.warn(
                "best checkpoint lost",
                "no machine has the best checkpoint any more, so all keep the last model.",
                where="rank_0",
            )

    def _keep_one_model(self, control: Any) -> None:
        keep_one_model(self._trainer.model)


def _take_flags(control: Any, kinds: Collection[str]) -> list[str]:
    """Return which of these wishes the callbacks have, and clear their flags."""
    wishes = [wish for wish in kinds if getattr(control, FLAGS[wish])]
    for wish in wishes:
        setattr(control, FLAGS[wish], False)
    return wishes


def _is_number(value: object) -> bool:
    return hasattr(value, "__float__") and not getattr(value, "ndim", 0)
