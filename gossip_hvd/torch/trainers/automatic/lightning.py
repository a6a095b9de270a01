"""Gives every Lightning ``Trainer`` of a program under ``run`` its callbacks, by an entry point.

One is the ``GossipCallback`` that a script would add; it steps back if the script has its own. The
other resumes after a restart, says what the job trains, and logs the job's status.
"""

from __future__ import annotations

import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

from gossip_hvd.adapter.speeds import ByDefault
from gossip_hvd.torch.trainers.automatic import training
from gossip_hvd.torch.trainers.automatic.lightning_screen import ScreenHooks
from gossip_hvd.torch.trainers.lightning.checkpoints import savers_of
from gossip_hvd.torch.trainers.lightning.patches import class_names

MODULES = {
    "lightning.pytorch": "gossip_hvd.torch.lightning",
    "pytorch_lightning": "gossip_hvd.torch.pytorch_lightning",
}
"""By Lightning's package, our module with the ``GossipCallback`` for it."""

RESTORE = "_restore_modules_and_callbacks"
"""The method that loads a checkpoint; no hook can choose the file for it."""


def callbacks(package: str) -> list[Any]:
    """Return the callbacks for a new trainer of this package."""
    if not (task := training.task()):
        return []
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

    def __init__(self) -> None:
        # Taken here, since each call of ``fit`` may run in newly spawned processes.
        self._number: int | None = training.next_number()

    def __reduce__(self) -> tuple[Any, ...]:
        return _new_callback, (self.package,), {"_number": self._number}

    def setup(self, trainer: Any, module: Any, stage: str) -> None:
        """Have a say in which checkpoint ``fit`` loads."""
        if stage == "fit":
            ByDefault.measures = "ModelParallelStrategy" not in class_names(trainer.strategy)
            connector = trainer._checkpoint_connector
            vars(connector).pop(RESTORE, None)
            vars(connector)[RESTORE] = partial(self._restore, trainer, getattr(connector, RESTORE))

    def _restore(
        self, trainer: Any, load: Callable[..., None], asked: Any = None, *more: Any, **how: Any
    ) -> None:
        del vars(trainer._checkpoint_connector)[RESTORE]
        number, self._number = self._number, None
        module = trainer.lightning_module
        settings = {"max_steps": trainer.max_steps, "max_epochs": trainer.max_epochs}
        settings["the model"] = type(module).__name__
        for name, value in module.hparams.items():
            if isinstance(value, int | float):  # Text may be a path, which may move.
                settings[f"the hyperparameter {name}"] = value
        this = training.Training(trainer.default_root_dir, settings, number)
        path = this.checkpoint_to_resume(_full_checkpoints, asked)
        folders = [one.dirpath for one in savers_of(trainer) if one.dirpath]
        this.mark_unfinished(folders or [trainer.default_root_dir])
        load(path, *more, **how)


def _full_checkpoints(folder: Path) -> Iterator[Path]:
    """Yield the checkpoints that are completely written, and hold more than weights."""
    for path in folder.rglob("*.ckpt"):
        with suppress(OSError, zipfile.BadZipFile):
            with zipfile.ZipFile(path / "meta.pt" if path.is_dir() else path) as archive:
                names = [name for name in archive.namelist() if name.endswith("/data.pkl")]
                is_full = any(b"lr_schedulers" in archive.read(name) for name in names)
            if is_full:
                yield path
