"""Warns when rank 0 saves the model while each node has weights of its own.

Each framework watches its own ways to save. A script that saves on every node wants the replicas,
to resume from them. So other nodes report their first save, and rank 0 warns only if no report has
come a few exchanges later, or by the end of the job.
"""

from __future__ import annotations

import functools

from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.job.context import Session

EXCHANGES = 4
"""After so many further exchanges another node has passed the step of the save, and its report."""


class SavedReplica(Check):
    """Follows the saves of one model; its framework calls ``saved`` from any thread."""

    topic, may_rest = "saved replica", True
    _merges = -1  # of the job, at the last step
    _has_saved = False
    _exchanges_left = _bytes_sent = 0

    def start(self) -> bool:  # noqa: D102
        model = model_of(self.sampler)
        return (
            super().start()
            and bool(model and model.traits.may_drift)
            and not self.sampler.is_sharded
        )

    def on_step(self, reading: Reading | None) -> None:
        """Count the exchanges since the save, and warn after the last one."""
        session, model = self.sampler.session, model_of(self.sampler)
        self._merges = session.replicas.merges
        if self._exchanges_left and model and self._bytes_sent != model.counters[1]:
            self._bytes_sent = model.counters[1]
            self._exchanges_left -= 1
            if not self._exchanges_left:
                session.closers[self.topic]()

    @property
    def is_watching(self) -> bool:
        """Whether a save would be this rank's first, and hold a replica that is not merged."""
        replicas, model = self.sampler.session.replicas, model_of(self.sampler)
        is_apart = replicas.apart and self._merges == replicas.merges
        return is_apart and not self._has_saved and model is not None and not model.ended

    def saved(self, line: str, merging: str) -> None:
        """Note that this line of the program has saved a replica, which ``merging`` prevents."""
        session, model = self.sampler.session, model_of(self.sampler)
        assert session.reports is not None
        self._has_saved = True
        if session.world.rank == 0:
            self._exchanges_left = EXCHANGES + (model.options.staleness if model else 0)
            session.closers.setdefault(self.topic, functools.partial(_warn, session, line, merging))
        elif 0 not in session.node_ranks:
            session.reports.withhold(self.topic)


def _warn(session: Session, line: str, merging: str) -> None:
    """Warn on rank 0, unless another node has saved too."""
    if session.reports is not None and not session.reports.is_withheld(SavedReplica.topic):
        session.replicas.warn_of_use(
            f"{line} has saved the model during training",
            f"call {merging} on all ranks before you evaluate and save",
        )
