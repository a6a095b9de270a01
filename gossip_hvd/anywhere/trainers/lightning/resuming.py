"""Where Lightning resumes: from this machine's checkpoint, from the furthest machine, or by a join.

Lightning first loads this machine's checkpoint, if it has one. Then the job's ``TrainingLoop``
gives every machine that is behind a checkpoint of the furthest one, in memory. At last all ranks
set the trainer's counters from one ``Position``, and take up their data there. Lightning's own
restart is not used: it reads the epoch's first batches again, and what it repeats depends on its
version and on the hook that has saved the checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from fsspec.core import url_to_fs

from gossip_hvd import messages
from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.loop.training_loop import TrainingLoop
from gossip_hvd.anywhere.trainers.lightning import checkpoints
from gossip_hvd.anywhere.trainers.lightning.data import TrainingData
from gossip_hvd.anywhere.trainers.lightning.patches import Patches
from gossip_hvd.anywhere.trainers.lightning.same_batch import SameBatchData
from gossip_hvd.anywhere.trainers.lightning.settings import settings_of
from gossip_hvd.errors import CheckpointError, ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.torch.core.model import quantized
from gossip_hvd.torch.core.model.buffers import broadcast_model
from gossip_hvd.torch.core.model.resuming import TorchLoopState, load_part, state_to_send
from gossip_hvd.torch.core.model.saved import FORMAT
from gossip_hvd.torch.core.operations import dtensors

OWN_KEYS = ("loops", "hyper_parameters", "hparams_type", "datamodule_hyper_parameters")
"""The entries of a checkpoint that do not travel."""


class Position(NamedTuple):
    """The place between two optimizer steps at which training goes on.

    Attributes:
        step: Lightning's ``global_step``.
        epoch: the number of finished epochs.
        batches: the finished batches of this epoch, on the rank that has made the position.
        all_batches: those of all epochs.
        accumulation: that rank's batches in a step.
        step_size: the samples of all ranks in a step, if they are known.
        rounds: of each optimizer's gossip.
        loader_states: of the training loaders that have a ``state_dict``.
    """

    step: int
    epoch: int
    batches: int
    all_batches: int
    accumulation: int
    step_size: int | None
    rounds: list[int]
    loader_states: list[Any]


class Resuming:
    """One rank's start of ``fit``; all ranks must create it, before Lightning loads a checkpoint.

    Args:
        trainer: this rank's.
        patches: those of this ``fit``.
        data: the training data.
        saved: holds the callback's state in this rank's checkpoint, once that is loaded.
        key: under which a checkpoint has that state.
    """

    def __init__(
        self,
        trainer: Any,
        patches: Patches,
        data: TrainingData | SameBatchData,
        saved: Mapping[str, Any],
        key: str,
    ) -> None:
        self._trainer = trainer
        self._patches = patches
        self._data = data
        self._saved = saved
        self._key = key
        self._missing: Any = None
        self._start: Position | None = None  # until the first batch
        self._loaded_callbacks: dict[str, Any] = {}  # until the loop has begun
        patches.wrap(trainer._checkpoint_connector, "resume_start", self._open_checkpoint)

    def _open_checkpoint(self, load: Callable[..., None], path: Any = None, **how: Any) -> None:
        """Go on without a checkpoint that is not on this disk; another machine may have it."""
        if path and session.current().own_job and not url_to_fs(f"{path}")[0].exists(f"{path}"):
            self._missing = path
            path = None
        load(path, **how)
        checkpoint = self._trainer._checkpoint_connector._loaded_checkpoint
        self._loaded_callbacks.update(checkpoint.get("callbacks", {}))

    def give_newest_weights(self, *, reloads: bool) -> None:
        """Let the furthest checkpoint's weights be those that ``attach`` makes equal; all call.

        Args:
            reloads: whether the strategy has replaced them by those of rank 0 already.
        """
        connector = self._trainer._checkpoint_connector
        mine = int(connector._loaded_checkpoint.get("global_step", self._trainer.global_step))
        steps = gather_values(session.current().world, mine, "the step of the checkpoint")
        if len(set(steps)) > 1:
            if reloads:
                connector.restore_model()
                connector.restore_callbacks()  # A weight average puts the trained weights back.
            broadcast_model(self._trainer.lightning_module, steps.index(max(steps)))

    def state(self) -> TorchLoopState:
        """Return what this rank gives to a machine that is behind, or gets from another one."""
        loaded = self._loaded_callbacks
        return _TrainerState(self._trainer, self._key, loaded, self._position, self._receive)

    def begin(self, loop: TrainingLoop, plan: Callable[[], Mapping[str, object]]) -> None:
        """Bring all machines to the same place of the same run; all ranks must call.

        Args:
            loop: one that has not begun.
            plan: returns what must be equal on all machines, once the loaders exist.

        Raises:
            ConfigError: if the plans differ.
            FileNotFoundError: if the script has named a checkpoint that no machine has.
        """
        trainer = self._trainer
        fit_loop = self._trainer.fit_loop
        states = getattr(fit_loop, "_combined_loader_states_to_load", [])
        rounds = self._saved.get("rounds", [])
        self._start = self._counted(self._saved, rounds, states)
        for one in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            one._restarting = False
            one._loaded_from_state_dict = False
            one._resuming_from_checkpoint = False
        if not trainer.reload_dataloaders_every_n_epochs:  # Otherwise they depend on the epoch.
            self._make_loaders()
        step = loop.begin(trainer.global_step, plan())
        self._loaded_callbacks.clear()
        if self._missing and not step:
            raise FileNotFoundError(f"Checkpoint file not found on any machine: {self._missing}")
        if step and not loop.has_joined:
            self._agree_on_start()
        if step:
            self._set_counters(self._start)
            checkpoints.resume_at(trainer, step)
            self._patches.set(trainer, "num_sanity_val_steps", 0)
        self._patches.wrap(fit_loop.epoch_loop, "on_run_start", self._begin_epoch)

    def _make_loaders(self) -> None:
        """A machine that joins must not make them later, when the others do not take part."""
        trainer = self._trainer
        trainer.fit_loop.setup_data()
        if session.current().own_job and trainer.enable_validation:
            trainer.validating = True
            trainer.fit_loop.epoch_loop.val_loop.setup_data()
            trainer.training = True

    def _agree_on_start(self) -> None:
        """Checkpoints of the same step may still differ, such as in whether the epoch is over."""
        trainer = self._trainer
        start = self._position()
        if session.current().own_job:
            mine: Any = [*start._replace(loader_states=[])], checkpoints.states_of(trainer)
            fields, states = ddp.broadcast(mine)
            start = Position(*fields)._replace(loader_states=start.loader_states)
            checkpoints.take_over(trainer, states)
        self._start = start
        for optimizer, number in zip(trainer.optimizers, start.rounds, strict=False):
            if number > optimizer.gossip.round:
                optimizer.gossip.begin_at(number)

    def _position(self) -> Position:
        if self._start is not None:
            return self._start
        loaders = self._trainer.fit_loop._combined_loader
        states = loaders._state_dicts() if hasattr(loaders, "_state_dicts") else []
        return self._counted(self._data.state_dict(), [], states)

    def _receive(self, position: Position) -> None:
        self._start = position

    def _counted(self, data: Mapping[str, Any], rounds: list[int], states: list[Any]) -> Position:
        """Return the position that the trainer's counters stand for."""
        trainer = self._trainer
        epochs = trainer.fit_loop.epoch_progress.current
        progress = trainer.fit_loop.epoch_loop.batch_progress
        epoch = epochs.processed
        batches = progress.current.processed
        if epochs.started <= epoch:  # The count is that of the last epoch.
            batches = 0
        elif progress.is_last_batch and batches == progress.current.ready:
            epoch = epoch + 1
            batches = 0
        accumulation = data.get("accumulation", trainer.accumulate_grad_batches)
        unused = batches % accumulation  # Their gradients are in no checkpoint.
        counts = batches - unused, progress.total.processed - unused, accumulation
        return Position(trainer.global_step, epoch, *counts, data.get("step size"), rounds, states)

    def _set_counters(self, start: Position) -> None:
        trainer = self._trainer
        epoch_loop = self._trainer.fit_loop.epoch_loop
        epochs = trainer.fit_loop.epoch_progress
        is_automatic = _is_automatic(trainer)
        steps = epoch_loop.manual_optimization.optim_step_progress
        if is_automatic:
            steps = epoch_loop.automatic_optimization.optim_progress.optimizer.step
        all_batches = start.all_batches * self._accumulation(start) // start.accumulation
        _set_all(epochs.current, start.epoch)
        _set_all(epochs.total, start.epoch)
        _set_all(steps.total, start.step)
        _set_all(epoch_loop.batch_progress.total, all_batches)
        epoch_loop._batches_that_stepped = start.step if is_automatic else all_batches
        epoch_loop.val_loop.batch_progress.reset()

    def _accumulation(self, start: Position) -> int:
        follows = self._data.follows_schedule
        return start.accumulation if follows else int(self._trainer.accumulate_grad_batches)

    def _begin_epoch(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        """In the first epoch of a resumed run, leave out the batches that are done."""
        begin(fetcher)
        start = self._start
        self._start = None
        if start is None or not start.step:
            return
        steps = start.batches // start.accumulation
        step_size = self._data.step_size
        if start.step_size and step_size:  # The job may have other machines now.
            steps = steps * start.step_size // step_size
        index = steps * self._accumulation(start)
        _set_all(self._trainer.fit_loop.epoch_loop.batch_progress.current, index)
        self._data.begin_at(index, start.loader_states)


class _TrainerState(TorchLoopState):
    """Lightning's checkpoint of a trainer, with the shards of this rank and with a ``Position``.

    So the hooks of the module and of all callbacks add and load their own entries, as in a resume.

    Args:
        trainer: this rank's.
        key: that of the ``GossipCallback``, whose state does not travel.
        loaded: the callbacks' states in the checkpoint that has just been loaded. Some callbacks,
            such as ``StochasticWeightAveraging``, cannot return theirs until training has begun.
        position: returns this rank's.
        receive: takes that of another machine.
    """

    def __init__(
        self,
        trainer: Any,
        key: str,
        loaded: Mapping[str, Any],
        position: Callable[[], Position],
        receive: Callable[[Position], None],
    ) -> None:
        super().__init__({f"{i}": one for i, one in enumerate(trainer.optimizers)})
        self._trainer = trainer
        self._key = key
        self._position = position
        self._receive = receive
        self._loaded = loaded
        self._left_out: set[str] = set()

    def require_whole(self) -> None:
        """The trainer knows all its parts."""

    def settings(self) -> dict[str, str]:
        """Return the trainer's arguments and the hyperparameters."""
        return settings_of(self._trainer)

    def collect(self) -> Any:
        """Return the position and the checkpoint."""
        trainer = self._trainer
        dtensors.reshard(dtensors.fsdp_modules())
        with Patches() as patches:  # A strategy would gather shards from ranks that do not call.
            model = partial(_shards_of, trainer.lightning_module)
            patches.set(trainer.strategy, "lightning_module_state_dict", model)
            patches.set(trainer.strategy, "optimizer_state", _shards_of)
            checkpoint = trainer._checkpoint_connector.dump_checkpoint(False)
        callbacks = {k: self._loaded.get(k, v) for k, v in checkpoint.pop("callbacks").items()}
        callbacks |= checkpoints.states_of(trainer)
        weights = checkpoint.get("state_dict")
        if weights and not dtensors.has_shards(weights):
            checkpoint["state_dict"] = quantized.with_fingerprints(weights)
        sent = self._sendable({k: v for k, v in checkpoint.items() if k not in OWN_KEYS})
        sent["callbacks"] = self._sendable({k: v for k, v in callbacks.items() if k != self._key})
        return [[*self._position()], sent]

    def _sendable(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Leave out, with a warning, what a hook has added and only pickle could send."""
        for name in entries.keys() - {"state_dict", "optimizer_states"} - self._left_out:
            try:
                FORMAT.content(entries[name], f"{name}")
            except CheckpointError as error:
                self._left_out.add(name)
                messages.warn(
                    "state not sent", f"a machine that is behind keeps its own {name}: {error}"
                )
        return {name: value for name, value in entries.items() if name not in self._left_out}

    def load(self, values: Any) -> None:
        """Load what ``collect`` has returned; raises ConfigError if it does not fit."""
        trainer = self._trainer
        position, checkpoint = values
        connector = trainer._checkpoint_connector
        checkpoint["hyper_parameters"] = dict(trainer.lightning_module.hparams)
        checkpoints.localize(trainer, checkpoint["callbacks"])
        with Patches() as patches:
            patches.set(connector, "_loaded_checkpoint", checkpoint)
            patches.set(trainer.strategy, "load_model_state_dict", self._load_model)
            try:
                connector.restore_model()
                connector.restore_datamodule()
                connector.restore_callbacks()
                connector.restore_precision_plugin_state()
                states = checkpoint["optimizer_states"]
                for optimizer, state in zip(trainer.optimizers, states, strict=True):
                    load_part(optimizer, state)
                connector.restore_lr_schedulers()
            except (KeyError, RuntimeError, ValueError) as error:
                raise ConfigError(
                    f"the other machines have another model or state: {error} Start this machine "
                    "with the same script and arguments."
                ) from error
        self._receive(Position(*position))

    def _load_model(self, checkpoint: Any, strict: bool = True) -> None:
        module = self._trainer.lightning_module
        state = checkpoint["state_dict"]
        if not strict:  # The module leaves something out of its checkpoints, such as a frozen base.
            state = state_to_send(module) | state
        load_part(module, state)


def _shards_of(part: Any) -> Any:
    return dtensors.as_shards(dict(dtensors.state_of(part)))


def _is_automatic(trainer: Any) -> bool:
    return bool(trainer.lightning_module.automatic_optimization)


def _set_all(tracker: Any, count: int) -> None:
    """Set one of Lightning's counters of what is ready, started, processed and completed."""
    tracker.load_state_dict(dict.fromkeys(tracker.state_dict(), count))
