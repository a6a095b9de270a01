"""Lets loggers that upload, such as W&B and MLflow, run on the job's main process only.

Lightning starts a logger on the first rank of every machine that meets by address. Here such a
logger gets a subclass that stays silent elsewhere. It asks at every call, so that a survivor takes
over when the main process is lost. Loggers that write to the local disk run on every machine.
"""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from functools import cache, partial
from typing import Any

from gossip_hvd.anywhere import ddp
from gossip_hvd.anywhere.trainers.lightning.patches import class_names, module_of
from gossip_hvd.job import session

LOCAL = {"CSVLogger", "TensorBoardLogger", "DummyLogger"}

UPLOADS = (
    "log_metrics",
    "log_hyperparams",
    "log_graph",
    "after_save_checkpoint",
    "save",
    "finalize",
)

MARK = "_gossip_role"


def upload_once(trainer: Any) -> None:
    """Silence the trainer's uploading loggers on all ranks but the main process, from now on."""
    dummy = module_of(trainer, "loggers.logger").DummyLogger().experiment
    for logger in trainer.loggers:
        is_local = class_names(logger) & LOCAL and "://" not in f"{logger.save_dir}"
        if not is_local and MARK not in vars(logger):
            vars(logger)[MARK] = _Role(dummy)
            logger.__class__ = _on_main_process(logger.__class__)


class _Role:
    """Knows whether a logger runs, and keeps the hyperparameters until it does."""

    def __init__(self, dummy: Any) -> None:
        self.dummy = dummy
        self._is_main = ddp.is_main_process()
        self.postponed: list[Callable[[], None]] = []

    def is_main(self) -> bool:
        """A logger that has begun stays in use, also when the job has been shut down."""
        self._is_main = self._is_main or (session.is_initialized() and ddp.is_main_process())
        while self._is_main and self.postponed:
            self.postponed.pop(0)()
        return self._is_main


@cache
def _on_main_process(kind: Any) -> type:
    def silent_elsewhere(name: str) -> Callable[..., Any]:
        def method(logger: Any, *arguments: Any, **options: Any) -> Any:
            role = vars(logger)[MARK]
            call = partial(getattr(kind, name), logger, *arguments, **options)
            if role.is_main():
                return call()
            if name == "log_hyperparams":
                role.postponed.append(call)
            return None

        return method

    def experiment(logger: Any) -> Any:
        role = vars(logger)[MARK]
        return kind.experiment.fget(logger) if role.is_main() else role.dummy

    def as_before(logger: Any, _: int) -> Any:
        """A pickle or a copy holds the original class."""
        state = getattr(logger, "__getstate__", lambda: vars(logger))()
        state = {name: value for name, value in state.items() if name != MARK}
        return copyreg._reconstructor, (kind, object, None), state  # type: ignore[attr-defined]

    members: dict[str, Any] = {name: silent_elsewhere(name) for name in UPLOADS}
    if isinstance(getattr(kind, "experiment", None), property):
        members["experiment"] = kind.experiment.getter(experiment)
    return type(kind.__name__, (kind,), {**members, "__reduce_ex__": as_before})
