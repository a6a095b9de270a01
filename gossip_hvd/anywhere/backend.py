"""What meeting by address, fault tolerance and ``run`` add to the plug-in."""

# ruff: noqa: D102 - ``job/backend.py`` describes the methods
from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from gossip_hvd.anywhere.rendezvous.met import meet_others
from gossip_hvd.anywhere.rendezvous.run_folder import TRANSFER, current_run
from gossip_hvd.anywhere.rendezvous.run_seed import STARTUP, separate_noise_at_start
from gossip_hvd.anywhere.sockets.communicator import Network
from gossip_hvd.anywhere.supervisor.unattached import stop_program
from gossip_hvd.anywhere.terminal.screen import tell_at_start
from gossip_hvd.anywhere.terminal.status import report_status
from gossip_hvd.job.backend import Backend
from gossip_hvd.job.connecting import connect_ranks, new_watchdog
from gossip_hvd.job.context import Session
from gossip_hvd.settings import setting


class AnywhereBackend(Backend):
    """Serves a job whose machines are started one by one, or may be lost."""

    def connect(self, MPI: Any, comm: Any, arguments: dict[str, Any]) -> Session:
        if arguments["on_node_loss"] == "continue":
            from gossip_hvd.anywhere.elastic.session import lasting_session

            with new_watchdog(MPI, comm, is_node=True) as watch:
                current = lasting_session(MPI, comm, watch, arguments)
        elif setting("MEET"):
            network, nodes = meet_others(MPI, comm)
            with new_watchdog(network, network.COMM_WORLD) as watch:
                current = connect_ranks(network, network.COMM_WORLD, watch, arguments, nodes)
        else:
            current = super().connect(MPI, comm, arguments)
        if setting("MEET"):
            current.own_job = MPI, comm
            if isinstance(MPI, Network):
                current.disconnect = MPI.close
        return current

    def job_started(self, current: Session) -> None:
        separate_noise_at_start(current.roster.data_shard[0])

    def optimizer_wrapped(self) -> None:
        for hook in getattr(sys.modules.get(STARTUP), "step_hooks", ()):
            hook.remove()

    def model_built(self, model: Any) -> None:
        report_status(model)

    def keras_fit(self, progress: Any, callbacks: Sequence[Any], call: int) -> Any:
        from gossip_hvd.anywhere.trainers.keras_fit import FitJob  # It needs Keras.

        return FitJob(progress, callbacks, call)

    def publish_transfer(self, progress: Mapping[str, Any] | None) -> None:
        if folder := current_run():
            with suppress(OSError):  # A full disk must not end the training.
                folder.write(TRANSFER, progress)

    def tell_memory(self, sentence: str) -> None:
        if current_run():
            tell_at_start("memory", sentence)

    def refuse(self, why: str) -> NoReturn:
        if current_run():
            stop_program(why)
        super().refuse(why)
