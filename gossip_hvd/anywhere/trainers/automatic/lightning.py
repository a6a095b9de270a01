"""Gives every Lightning ``Trainer`` of a program under ``run`` its callbacks, by an entry point.

One is the ``GossipCallback`` that a script would add; it steps back if the script has its own. The
other resumes after a restart, says what the job trains, and logs the job's status.
"""

from __future__ import annotations

import time
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from gossip_hvd.anywhere.data.random_state import RandomState
from gossip_hvd.anywhere.data.row_sample import Reading
from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.anywhere.rendezvous.run_seed import has_seed_of_run, separate_noise
from gossip_hvd.anywhere.supervisor.unattached import stop_program
from gossip_hvd.anywhere.trainers.automatic import training
from gossip_hvd.anywhere.trainers.automatic.beginning import (
    begin_training,
    note_reloaded_data,
    require_same_data,
)
from gossip_hvd.anywhere.trainers.automatic.lightning_launch import prepare_launch, spawns
from gossip_hvd.anywhere.trainers.automatic.lightning_screen import ScreenHooks
from gossip_hvd.anywhere.trainers.lightning import searches
from gossip_hvd.anywhere.trainers.lightning.checkpoints import savers_of
from gossip_hvd.anywhere.trainers.lightning.data import batch_size_of, is_indexed
from gossip_hvd.anywhere.trainers.lightning.settings import settings_of
from gossip_hvd.job import session

MODULES = {
    "lightning.pytorch": "gossip_hvd.torch.lightning",
    "pytorch_lightning": "gossip_hvd.torch.pytorch_lightning",
}
"""By Lightning's package, our module with the ``GossipCallback`` for it."""

RESTORE = "_restore_modules_and_callbacks"
"""The method that loads a checkpoint; no hook can choose the file for it."""

ENDED_BY_STOP = 143
"""The exit code of a spawned process that finds the job stopped."""


HASHING = 0.01
"""The part of the time since the last loaders for which new ones are hashed."""


class _Data(NamedTuple):
    """The data sets that a later start can compare, a machine's rows in a step, and their epoch."""

    readings: list[Reading]
    rows: int | None
    epoch: int


class _Noted(NamedTuple):
    """The loaders that a training's marker has described last, and when."""

    training: training.Training
    accumulation: int
    epoch: int
    time: float


def callbacks(package: str) -> list[Any]:
    """Return the callbacks for a new trainer of this package."""
    if not (task := current_task()):
        return []
    prepare_launch()
    gossip = import_module(MODULES[package]).GossipCallback(data=task["data"], **task["options"])
    return [gossip, _new_callback(package)]


def _new_callback(package: str) -> Any:
    return _callback_class(package)()


@cache
def _callback_class(package: str) -> type:
    return type("GossipRun", (_UnderRun, import_module(package).Callback), {"package": package})


class _UnderRun(ScreenHooks):
    """The hooks of the second callback."""

    package: str
    _unchecked: tuple[training.Training, int] | None = None
    _common_state: RandomState | None = None
    _noted: _Noted | None = None

    def __init__(self) -> None:
        # Taken here, since each call of ``fit`` may run in newly spawned processes.
        self._number: int | None = training.next_number()

    def __reduce__(self) -> tuple[Any, ...]:
        return _new_callback, (self.package,), {"_number": self._number}

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Have a say in which checkpoint ``fit`` loads."""
        if stage == "fit" and not searches.is_tuning(trainer):
            _refuse_search_inside_fit(trainer)
            self.collect_start_lines()
            connector = trainer._checkpoint_connector
            vars(connector).pop(RESTORE, None)
            vars(connector)[RESTORE] = partial(self._restore, trainer, getattr(connector, RESTORE))

    def _restore(
        self, trainer: Any, load: Callable[..., None], asked: Any = None, *more: Any, **how: Any
    ) -> None:
        del vars(trainer._checkpoint_connector)[RESTORE]
        this = training.Training(trainer.default_root_dir, _settings_of(trainer), self._number)
        self._number = None  # A further ``fit`` of this trainer takes the next one.
        folders = [one.dirpath for one in savers_of(trainer) if one.dirpath]
        folders = folders or [trainer.default_root_dir]
        with _failing_if_spawned(trainer):
            path = begin_training(this, trainer.lightning_module, _full_checkpoints, asked, folders)
        trainer.fit_loop.run = partial(_run_unless_finished, trainer, this)
        self._unchecked = this, trainer.accumulate_grad_batches
        load(path, *more, **how)

    def on_train_start(self, trainer: Any, *_: Any) -> None:
        """Compare the data with the unfinished training's, and give each rank its own noise."""
        if self._unchecked is None:
            return
        (this, accumulation), self._unchecked = self._unchecked, None
        settings = {} if searches.tuned_names else training.shaping_steps(settings_of(trainer))
        data = _data_of(trainer, accumulation)
        with _failing_if_spawned(trainer):
            require_same_data(this, data.readings, data.rows, data.epoch, **settings)
        if trainer.reload_dataloaders_every_n_epochs:
            self._noted = _Noted(this, accumulation, data.epoch, time.monotonic())
        if has_seed_of_run() and not current_task()["options"].get("same_batch"):
            self._common_state = RandomState.current()
            separate_noise(session.current().roster.data_shard[0])

    def on_train_epoch_start(self, trainer: Any, *_: Any) -> None:
        """Describe the loaders in the marker, if Lightning has made them anew."""
        noted = self._noted
        if noted and (data := _data_of(trainer, noted.accumulation)).epoch != noted.epoch:
            note_reloaded_data(noted.training, *data, HASHING * (time.monotonic() - noted.time))
            self._noted = noted._replace(epoch=data.epoch, time=time.monotonic())

    def on_train_end(self, *arguments: Any) -> None:
        """Let all machines split the data of a further training alike."""
        super().on_train_end(*arguments)
        if self._common_state is not None:
            self._common_state.restore()
            self._common_state = None


@contextmanager
def _failing_if_spawned(trainer: Any) -> Iterator[None]:
    """After the exit code 0 of a spawned process, its parent would wait for results for ever."""
    try:
        yield
    except SystemExit as end:
        if spawns(trainer.strategy):
            end.code = end.code or ENDED_BY_STOP
        raise


def _run_unless_finished(trainer: Any, this: training.Training) -> None:
    """Run the epochs, unless the training had stopped early here; Lightning forgets that."""
    del trainer.fit_loop.run
    first_step = trainer.global_step
    if this.last_step is None or first_step < this.last_step:
        trainer.fit_loop.run()
    this.end(first_step, trainer.global_step)


def _refuse_search_inside_fit(trainer: Any) -> None:
    for finder in searches.finders_of(trainer):
        stop_program(
            f"run cannot train with the callback {type(finder).__name__}, since each machine would "
            "find its own value in the middle of fit. Search before fit instead, with "
            "Tuner(trainer).lr_find or scale_batch_size; then all machines take one result."
        )


def _data_of(trainer: Any, accumulation: int) -> _Data:
    """Describe the present loaders; a stream only while no restored state can have moved it."""
    fit_loop = trainer.fit_loop
    loaders = fit_loop._combined_loader.flattened
    size = None if searches.tuned_names else batch_size_of(loaders[0])
    has_moved = trainer.current_epoch or (trainer.datamodule and trainer.datamodule.state_dict())
    readings = [
        Reading.of_loader(one if is_indexed(one) or not has_moved else None) for one in loaders
    ]
    epoch = fit_loop._last_train_dl_reload_epoch if trainer.reload_dataloaders_every_n_epochs else 0
    return _Data(readings, size and trainer.world_size * size * accumulation, epoch)


def _settings_of(trainer: Any) -> dict[str, object]:
    """Return what must not have changed if an unfinished training is to resume."""
    module = trainer.lightning_module
    settings = {"max_steps": trainer.max_steps, "max_epochs": trainer.max_epochs}
    settings["the model"] = type(module).__name__
    for name, value in module.hparams.items():
        is_number = isinstance(value, int | float)  # Text may be a path, which may move.
        if is_number and name not in searches.tuned_names:
            settings[f"the hyperparameter {name}"] = value
    return settings


def _full_checkpoints(folder: Path) -> Iterator[Path]:
    """Yield the checkpoints that are completely written, and hold more than weights."""
    for path in folder.rglob("*.ckpt"):
        with suppress(OSError, zipfile.BadZipFile):
            with zipfile.ZipFile(path / "meta.pt" if path.is_dir() else path) as archive:
                names = [name for name in archive.namelist() if name.endswith("/data.pkl")]
                is_full = any(b"lr_schedulers" in archive.read(name) for name in names)
            if is_full:
                yield path
