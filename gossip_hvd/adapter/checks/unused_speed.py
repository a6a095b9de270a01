"""Warns if ``GOSSIP_HVD_SPEED`` is set for a program whose batches this library does not make."""

from __future__ import annotations

import socket

from gossip_hvd import messages
from gossip_hvd.advice import either
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.hyperparameters import Reading
from gossip_hvd.job.batches.sample_weight import sample_weight_of
from gossip_hvd.settings import setting


class UnusedSpeed(Check):
    """Looks at the first step, by which the program has made its loader."""

    topic = "unused speed"

    def start(self) -> bool:  # noqa: D102
        has_peers = self.method.needs.exchanges and not self.sampler.session.roster.stays_alone
        return super().start() and has_peers and bool(setting("SPEED"))

    def on_step(self, reading: Reading | None) -> None:  # noqa: D102
        self.sampler.unsubscribe(self)
        if not sample_weight_of(self.sampler.session).divides_data:
            messages.warn(
                self.topic,
                f"GOSSIP_HVD_SPEED is set on {socket.gethostname()}, but it has no effect, since "
                f"this library does not make the program's batches. {self._remedy()}.",
                where="job",
            )

    def _remedy(self) -> str:
        session = self.sampler.session
        if "keras" in session.compared or "torch" not in session.frameworks:
            call = either(horovod="hvd.weigh_by_samples", attach="ddp.weigh_by_samples")
            return (
                f"Call {call}(batch_size) on all ranks, and multiply the batch size and the data "
                "of a slower machine by its relative speed"
            )
        return sample_weight_of(session).how_to_divide or either(
            horovod="Load the data with hvd.BalancedDataLoader",
            attach="Give the DataLoader batch_sampler=ddp.DistributedSampler(data).batches(size)",
        )
