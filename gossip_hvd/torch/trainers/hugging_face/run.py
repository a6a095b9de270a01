"""Follows one call of ``Trainer.train``, and tells the job's ``TrainingLoop`` of its events.

The trainer's callbacks decide by setting flags of its ``control``. Here these flags are only one
machine's wishes. They are taken away once all callbacks have run, and what the job decides is put
in their place. So the order of the callbacks does not matter.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from gossip_hvd.adapter.loop import EVALUATE, SAVE, STOP, TrainingLoop
from gossip_hvd.job import session
from gossip_hvd.torch import ddp
from gossip_hvd.torch.core.groups.torchrun import warn
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.model.averaging import average_parameters
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.trainers.accelerate.attaching import follow_accumulation, plain
from gossip_hvd.torch.trainers.final_model import keep_one_model
from gossip_hvd.torch.trainers.hugging_face.data import TrainingData
from gossip_hvd.torch.trainers.hugging_face.logs import TrainerLogs
from gossip_hvd.torch.trainers.hugging_face.resuming import OtherStepError, TrainerLoopState

END_EPOCH, NEW_MAIN = "end the epoch", "another main process"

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
        data: TrainingData | None,
        resumed_from: str | None,
    ) -> None:
        self._trainer, self._options, self._data = trainer, options, data
        self._resumed_from = resumed_from
        if data is not None:
            data.batching.resumed_from = resumed_from
        self._logs: TrainerLogs | None = None
        self._has_begun = self._replicas_differ = self._has_stopped = False
        self._has_stepped = self._is_acting = False
        self._steps_in_epoch = self._depth = 0
        handler = trainer.callback_handler
        self._call_callbacks, handler.call_event = handler.call_event, self._event

    def close(self) -> None:
        """Leave the trainer as it was."""
        trainer = self._trainer
        del trainer.callback_handler.call_event
        trainer._gossip_run = None
        if self._logs is not None:
            self._logs.close()
        if self._has_begun:
            self._loop.end()

    def _event(self, event: str, args: Any, state: Any, control: Any, **given: Any) -> Any:
        """Run the callbacks between this object's two handlers of the event, if it has them."""
        is_trainers = not self._depth  # Otherwise a callback evaluates or logs by itself.
        self._depth += 1
        try:
            if is_trainers and (before := getattr(self, f"_before_{event[3:]}", None)):
                before(**given)
            control = self._call_callbacks(event, args, state, control, **given)
            if is_trainers and (after := getattr(self, f"_after_{event[3:]}", None)):
                after(control)
        finally:
            self._depth -= 1
        return control

    # The start ---------------------------------------------------------------------------------

    def _before_train_begin(self) -> None:
        if not self._has_begun:
            self.begin()
        if self._data is not None:
            self._logs = TrainerLogs(self._trainer, self._data.logs_alike)

    def begin(self) -> None:
        """Attach gossip, and take up the state of the furthest machine or of the running job.

        Raises:
            OtherStepError: if the trainer must resume at another step than it has prepared for.
        """
        trainer = self._trainer
        optimizer = plain(trainer.optimizer)
        if not is_distributed(optimizer):
            ddp.attach(trainer.model_wrapped, optimizer, **self._options)
            follow_accumulation(trainer.accelerator)
        if self._data is None:
            session.current().sample_weight.how_to_divide = (
                "Let the machines meet by GOSSIP_HVD_MEET, so that the trainer's batches can differ"
            )
        state = TrainerLoopState(trainer, self._resumed_from)
        self._loop, self._has_begun = TrainingLoop(state, saves=True), True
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
            self._data.describe(step)
        # Where the trainer's process group spans the job, its ranks must all prepare once more.
        spans_job = trainer.args.world_size > len(current.node_ranks)
        if self._loop.has_received or (self._loop.was_uneven and spans_job):
            raise OtherStepError

    # Steps -------------------------------------------------------------------------------------

    def _before_epoch_begin(self) -> None:
        self._steps_in_epoch = 0
        if self._data is not None:
            self._data.begin_epoch(self._trainer.state.global_step)

    def _before_step_begin(self) -> None:
        step = self._trainer.state.global_step
        self._loop.before_step(step)
        if self._data is not None and not self._steps_in_epoch:
            self._data.begin_first_step(step)

    def _after_substep_end(self, control: Any) -> None:
        self._loop.wish(_take_flags(control, (STOP, END_EPOCH)))  # Not in the middle of a step.

    def _before_step_end(self) -> None:
        self._has_stepped = self._replicas_differ = True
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
        loop, has_stepped, self._has_stepped = self._loop, self._has_stepped, False
        if has_stepped:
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

    def _before_save(self) -> None:
        if self._data is not None:
            self._data.batching.save()

    # Metrics and logs --------------------------------------------------------------------------

    def _before_evaluate(self, metrics: dict[str, Any]) -> None:
        """Give all machines the main process's metrics; those of sampled texts differ."""
        if self._is_acting:
            numbers = {name: float(v) for name, v in metrics.items() if _is_number(v)}
            first = self._loop.gather(numbers)[0]
            metrics.update({n: v for n, v in first.items() if numbers.get(n) != v})

    def _after_evaluate(self, control: Any) -> None:
        if self._is_acting:
            self._agree_on(control, (SAVE,))

    def _before_log(self, logs: dict[str, Any]) -> None:
        if is_last := {"train_loss", "train_runtime"} <= logs.keys():
            self.merge()  # Before the trainer loads its best checkpoint.
        if self._logs is not None:
            self._logs.complete(logs, is_last=is_last)

    # The end -----------------------------------------------------------------------------------

    def _before_train_end(self) -> None:
        """Share the best checkpoint: a machine that has joined later may lack it."""
        self.merge()
        trainer, state = self._trainer, self._trainer.state
        wants_best = bool(trainer.args.load_best_model_at_end and state.best_metric is not None)
        every = self._loop.gather([wants_best, wants_best and bool(state.best_model_checkpoint)])
        if loaded := [rank for rank, (_, has_loaded) in enumerate(every) if has_loaded]:
            broadcast_model(trainer.model, loaded[0])
        elif any(wanted for wanted, _ in every) and session.current().own_job:
            warn("no machine has the best checkpoint any more, so all keep the last model.")

    def _after_train_end(self, control: Any) -> None:
        keep_one_model(self._trainer.model)


def _take_flags(control: Any, kinds: Collection[str]) -> list[str]:
    """Return which of these wishes the callbacks have, and clear their flags."""
    wishes = [wish for wish in kinds if getattr(control, FLAGS[wish])]
    for wish in wishes:
        setattr(control, FLAGS[wish], False)
    return wishes


def _is_number(value: object) -> bool:
    return hasattr(value, "__float__") and not getattr(value, "ndim", 0)
