"""The base class of the checks and the guards."""

from __future__ import annotations

from typing import Protocol

from gossip_hvd.auto.findings import Finding
from gossip_hvd.auto.sampling.sampler import StepSampler, Subscriber


class Warnings(Protocol):
    """What all checks of one model share; ``on`` is False if the user has turned them off."""

    sampler: StepSampler
    on: bool

    def warn(self, topic: str, text: str) -> None:
        """Warn once for each model."""


class Check(Subscriber):
    """Overrides some events of ``Subscriber``, and reports what it finds.

    Its ``topic`` also names its warning, which rank 0 gives once for each model.
    """

    def __init__(self, checks: Warnings) -> None:
        super().__init__(checks.sampler)
        self.checks, self.method = checks, checks.sampler.method

    def start(self) -> bool:
        """Return whether checks are on, and there are other ranks that should train alike."""
        is_needed = self.guards_gossip and self.sampler.chooses_method
        return (self.checks.on or is_needed) and self.sampler.enabled

    def warn(self, text: str) -> None:
        """Give this check's warning; any rank may call."""
        self.checks.warn(self.topic, text)

    def report(self, finding: Finding, text: str) -> None:
        """On rank 0: offer a finding to the tuner, and warn unless that remedies it."""
        if self.sampler.forbid_gossip(finding):
            self.sampler.unsubscribe(self)
        else:
            self.warn(text)
