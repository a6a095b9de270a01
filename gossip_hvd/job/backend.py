"""The plug-in's one door to ``anywhere/``, which only the jobs that need it ever load."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, NoReturn

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.connecting import connect_ranks, new_watchdog
from gossip_hvd.job.context import Session
from gossip_hvd.settings import is_under_run, setting

ANYWHERE = "gossip_hvd.anywhere.backend"


class Backend:
    """Serves a job whose launcher has started all ranks, and which ends if one is lost."""

    def connect(self, MPI: Any, comm: Any, arguments: dict[str, Any]) -> Session:
        """Return the session of a communicator's ranks, with these arguments of ``init``."""
        with new_watchdog(MPI, comm) as watch:
            return connect_ranks(MPI, comm, watch, arguments, None)

    def job_started(self, current: Session) -> None:
        """Note that the ranks have met."""

    def optimizer_wrapped(self) -> None:
        """Note that the program does not train alone."""

    def model_built(self, model: Any) -> None:
        """Note that this ``Model`` has its first engine."""

    def keras_fit(self, progress: Any, callbacks: Sequence[Any], call: int) -> Any:
        """Return what makes one job of ``fit``; only machines that meet by address need that."""
        raise NotImplementedError

    def publish_transfer(self, progress: Mapping[str, Any] | None) -> None:
        """Tell ``gossip_hvd status`` how far a long transfer is; None after its end."""

    def tell_memory(self, sentence: str) -> None:
        """Say at the start how much memory the method takes."""

    def refuse(self, why: str) -> NoReturn:
        """Raise ConfigError, for a training that no restart would help."""
        raise ConfigError(why)


def backend(on_node_loss: str = "abort") -> Backend:
    """Return the backend of this process."""
    if setting("MEET") or is_under_run() or on_node_loss == "continue":
        found: Backend = import_module(ANYWHERE).AnywhereBackend()
        return found
    return Backend()
