"""Leads through one call of ``Trainer.fit``: connects the machines, attaches, begins and ends."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from gossip_hvd.adapter.registry import run_all_pending
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.data.same_batch_option import require_own_launch, wants_same_batch
from gossip_hvd.anywhere.loop.training_loop import TrainingLoop
from gossip_hvd.anywhere.trainers.last_resort import with_last_resort
from gossip_hvd.anywhere.trainers.lightning import checkpoints, loggers
from gossip_hvd.anywhere.trainers.lightning.data import TrainingData
from gossip_hvd.anywhere.trainers.lightning.decisions import Decisions
from gossip_hvd.anywhere.trainers.lightning.patches import Patches, class_names
from gossip_hvd.anywhere.trainers.lightning.replicas import Replicas
from gossip_hvd.anywhere.trainers.lightning.resuming import Resuming
from gossip_hvd.anywhere.trainers.lightning.same_batch import SameBatchData, whole_step_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.torch.core.hooks.wrapped import is_distributed
from gossip_hvd.torch.core.operations.dtensors import is_dtensor, own_state

REFUSED = {"DeepSpeedStrategy": "DeepSpeed", "FSDPStrategy": "FSDP 1 (FSDPStrategy)"}

FSDP2 = (
    "To shard the model inside each machine, use FSDP2 instead: "
    "strategy=ModelParallelStrategy(data_parallel_size=N, tensor_parallel_size=1), where N is the "
    'number of devices, and call fully_shard(module, mesh=self.device_mesh["data_parallel"]) in '
    "configure_model. That needs Lightning 2.3 and PyTorch 2.6, or newer ones."
)


class Fit:
    """One rank's part, from before the trainer's setup until ``close``.

    Args:
        trainer: one that is about to fit.
        callback: the ``GossipCallback`` that reports Lightning's events.
        options: those of ``ddp.attach``.
        data: ``"auto"``, ``"shared"`` or ``"own"``.

    Attributes:
        saved: what ``state_dict`` has put into the checkpoint that this rank has loaded.
        replicas: merges the model.

    Raises:
        ConfigError: for DeepSpeed and FSDP 1.
    """

    _data: TrainingData | SameBatchData
    _resuming: Resuming

    def __init__(self, trainer: Any, callback: Any, options: Mapping[str, Any], data: str) -> None:
        for name in class_names(trainer.strategy) & REFUSED.keys():
            raise ConfigError(f"GossipCallback does not work with {REFUSED[name]}. {FSDP2}")
        self._trainer = trainer
        self._callback = callback
        self._options = options
        self._kind_of_data = data
        self._patches = Patches()
        self._accumulating = ExitStack()
        self.saved: dict[str, Any] = {}
        self.replicas = Replicas(trainer)
        self._decisions: Decisions | None = None
        self._optimizers: list[Any] = []
        self._has_own_strategy = "Gossiping" in class_names(trainer.strategy)
        self._is_connected = False
        self._spans_job = False
        self._lacks_ddp = False
        self._patches.wrap(trainer.strategy, "setup_environment", self._set_up_environment)

    def _set_up_environment(self, set_up: Callable[[], None]) -> None:
        set_up()
        self.connect()

    def connect(self) -> None:
        """Start the job, once the trainer's process group exists; further calls do nothing."""
        if self._is_connected:
            return
        trainer = self._trainer
        patches = self._patches
        if not self._has_own_strategy:
            ddp.init(node_size=self._options.get("node_size"), sites=self._options.get("sites"))
        # Whether Lightning's own collectives reach all ranks, and not only those of this machine.
        self._spans_job = self._has_own_strategy or trainer.world_size == ddp.size()
        if self._spans_job and not (self._has_own_strategy or session.current().own_job):
            _require_distinct_ranks(trainer)
        self._data = self._new_data()
        self._resuming = Resuming(
            trainer, patches, self._data, self.saved, self._callback.state_key
        )
        self._is_connected = True
        if session.current().own_job:
            loggers.upload_once(trainer)
            if self._spans_job:
                checkpoints.keep_own_folders(trainer, patches)
        # Then Lightning saves the shards of one machine, which fit together.
        if not self._spans_job:
            patches.wrap(trainer.strategy, "optimizer_state", _as_own_state)
        keep_ranks_independent(trainer)
        patches.wrap(trainer, "_run_stage", self._run)

    def _new_data(self) -> TrainingData | SameBatchData:
        trainer = self._trainer
        sample_weight_of(session.current()).offers_same_batch = not self._spans_job
        if wants_same_batch(self._options.get("same_batch")):
            require_own_launch(trainer.world_size)
            if session.current().own_job:
                return SameBatchData(trainer, self._patches, self._kind_of_data, self.saved)
        return TrainingData(trainer, self._patches, self._kind_of_data, self.saved, self._spans_job)

    def attach(self) -> None:
        """Attach the optimizers that neither the script nor ``GossipStrategy`` has attached."""
        trainer = self._trainer
        model = trainer.strategy.model
        is_bare = not (self._has_own_strategy or isinstance(model, DistributedDataParallel))
        if is_bare and trainer.world_size > 1 and not any(map(is_dtensor, model.parameters())):
            raise ConfigError(
                f"under {type(trainer.strategy).__name__}, nothing averages the gradients of this "
                f'model inside a machine. Use strategy="ddp". {FSDP2}'
            )
        self._lacks_ddp = is_bare
        self.replicas.copies_buffers = getattr(model, "broadcast_buffers", True)
        # Loading a distributed checkpoint makes a step of the optimizer, which must be no round.
        if not trainer.strategy.restore_checkpoint_after_setup:
            self._attach_optimizers()

    def _attach_optimizers(self) -> None:
        trainer = self._trainer
        model = trainer.strategy.model
        self._resuming.give_newest_weights(reloads=self._spans_job)
        options = {**self._options, "same_batch": isinstance(self._data, SameBatchData)}
        if new := [one for one in trainer.optimizers if not is_distributed(one)]:
            chosen = with_last_resort(options, new, partial(whole_step_of, trainer))
            for optimizer in new:
                ddp.attach(model, optimizer, **chosen)
        self._optimizers = list(trainer.optimizers)

    def _run(self, run: Callable[[], Any]) -> Any:
        """Take the place of the trainer's method that runs the sanity check and all epochs."""
        trainer = self._trainer
        if trainer.strategy.restore_checkpoint_after_setup:
            self._attach_optimizers()
        same_batch = isinstance(self._data, SameBatchData)
        loop = TrainingLoop(self._resuming.state(), saves=True, same_batch=same_batch)
        self._resuming.begin(loop, self._plan)
        self._decisions = Decisions(
            trainer,
            self._patches,
            loop,
            self.replicas,
            self._spans_job,
            has_own_rows=bool(session.current().own_job) and not same_batch,
        )
        self._data.begin_training(partial(self._let_machines_join, loop))
        try:
            if not loop.has_joined:
                return run()
            trainer.lightning_module.zero_grad()  # The running job is past the barrier in ``run``.
            with torch.autograd.set_detect_anomaly(trainer._detect_anomaly):
                return trainer.fit_loop.run()
        finally:
            loop.end()

    def _let_machines_join(self, loop: TrainingLoop) -> None:
        if not self._trainer.reload_dataloaders_every_n_epochs:  # Else they join between epochs.
            loop.before_step(self._trainer.global_step)

    def _plan(self) -> dict[str, object]:
        """Return what must be equal on all machines, since it decides where they wait together."""
        trainer = self._trainer
        names = ("max_steps", "max_epochs", "min_steps", "min_epochs", "check_val_every_n_epoch")
        plan: dict[str, object] = {name: getattr(trainer, name) for name in names}
        plan["reload_dataloaders_every_n_epochs"] = trainer.reload_dataloaders_every_n_epochs
        plan["whether they validate"] = bool(trainer.enable_validation)
        plan["the callbacks that monitor a metric"] = checkpoints.describe_monitors(trainer)
        schedules = [one for one in trainer.lr_scheduler_configs if one.interval == "step"]
        if self._spans_job or any(one.frequency != 1 for one in schedules):  # These count batches.
            plan["accumulate_grad_batches"] = trainer.accumulate_grad_batches
        return plan

    def begin_batch(self, index: int) -> None:
        """The trainer has fetched the epoch's batch of this number."""
        self._data.training_on(index)
        if self._decisions is not None:
            self._decisions.begin_batch()

    def begin_backward(self) -> None:
        """Without DDP, Lightning has no ``no_sync`` for the passes that only accumulate."""
        if self._lacks_ddp and self._trainer.fit_loop._should_accumulate():
            for optimizer in self._optimizers:
                self._accumulating.enter_context(optimizer.gossip.no_sync())

    def end_backward(self) -> None:
        """A backward pass is over."""
        self._accumulating.close()

    def end_batch(self) -> None:
        """The trainer has trained on a batch; no other callback has heard of it yet."""
        run_all_pending()  # Peers wait for the round of a step that the loss scaler has skipped.
        self.replicas.differ = self._callback.merges
        if self._decisions is not None:
            self._decisions.end_batch()

    def end_validation(self) -> None:
        """The metrics of a validation are complete; no other callback has heard of it yet."""
        if self._decisions is not None:
            self._decisions.end_validation()

    def end_training(self) -> None:
        """Leave the same model, and the same best checkpoints, on every machine."""
        self.replicas.merge()
        if session.current().own_job:
            checkpoints.copy_best(self._trainer)

    def state_dict(self) -> dict[str, Any]:
        """Return the rounds of the optimizers, and how the data is divided."""
        rounds = {"rounds": [optimizer.gossip.round for optimizer in self._optimizers]}
        return rounds | self._data.state_dict() if self._is_connected else rounds

    def close(self) -> None:
        """Leave the trainer as it was."""
        self._accumulating.close()
        self._patches.close()


def _require_distinct_ranks(trainer: Any) -> None:
    """Raise ConfigError on all ranks if Lightning gives several of them the same number."""
    ranks = gather_values(session.current().world, trainer.global_rank, "Lightning's ranks")
    if len(set(ranks)) < len(ranks):
        raise ConfigError(
            f"Lightning numbers the job's ranks {ranks}, so several would read the same data. It "
            "does not know the ranks of gossip_hvd launch: there, pass strategy=GossipStrategy(…) "
            "in place of DDP and the GossipCallback."
        )


def _as_own_state(collect: Callable[[Any], Any], optimizer: Any) -> Any:
    token = own_state.set(True)
    try:
        return collect(optimizer)
    finally:
        own_state.reset(token)


def keep_ranks_independent(trainer: Any) -> None:
    """Turn off Lightning's broadcast of SIGTERM, for which all ranks would wait in every step."""
    trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = _nothing
    signals = trainer._signal_connector
    signals._sigterm_notifier_fn = partial(_note_sigterm, signals)


def _note_sigterm(signals: Any, *_: Any) -> None:
    signals.received_sigterm = True


def _nothing() -> None:
    pass
