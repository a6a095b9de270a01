"""Lists the checks, and subscribes those of one model to its sampler."""

from __future__ import annotations

from collections.abc import Iterable

from gossip_hvd import messages
from gossip_hvd.adapter.checks.finite_weights import FiniteWeights
from gossip_hvd.adapter.checks.hyperparameters import Hyperparameters
from gossip_hvd.adapter.checks.replicas import Replicas
from gossip_hvd.adapter.checks.saved_replica import SavedReplica
from gossip_hvd.adapter.checks.unused_speed import UnusedSpeed
from gossip_hvd.auto.guards.data_skew import DataSkew
from gossip_hvd.auto.guards.drift import Drift
from gossip_hvd.auto.guards.rare_rows import RareRows
from gossip_hvd.auto.guards.shared_updates import SharedUpdates
from gossip_hvd.auto.guards.weight_edits import WeightEdits
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.gathering import SampleGatherer
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.job.context import Session
from gossip_hvd.settings import setting

CHECKS: tuple[type[Check], ...] = (
    Replicas,
    Hyperparameters,
    FiniteWeights,
    SharedUpdates,
    WeightEdits,
    DataSkew,
    Drift,
    RareRows,
    UnusedSpeed,
    SavedReplica,
)


class Checks:
    """The checks of one model on this rank.

    Attributes:
        on: False if the user has turned the checks off.
        each: by class.
    """

    def __init__(self, sampler: StepSampler) -> None:
        self.sampler = sampler
        self.on = setting("CHECKS") == "on"
        self.each: dict[type[Check], Check] = {}
        if self.on or sampler.chooses_method:
            sampler.subscribe(SampleGatherer(sampler))
        for kind in CHECKS:
            self.add(kind(self))

    def add(self, check: Check) -> None:
        """Add a check at the end of the list; a framework adds those that only it has."""
        self.each[type(check)] = check
        self.sampler.subscribe(check)

    def remove(self, kind: type[Check]) -> None:
        """End the check of this class."""
        self.sampler.unsubscribe(self.each[kind])

    @property
    def replicas(self) -> Replicas:
        """The check that knows whether ranks have had different weights."""
        check = self.each[Replicas]
        assert isinstance(check, Replicas)
        return check

    @property
    def saves(self) -> SavedReplica:
        """The check that a framework tells when the program saves the model."""
        check = self.each[SavedReplica]
        assert isinstance(check, SavedReplica)
        return check

    def warn(self, topic: str, text: str) -> None:
        """Warn once for each model: a later one may be trained wrongly for another reason."""
        if self.on:
            messages.warn(f"{topic}: {self.sampler.number}", text, where="job")


def drifted_in_one_node(current: Session, checks: Iterable[Checks], what: str) -> bool:
    """Return whether a mean over nodes would leave ranks apart; all ranks must call.

    With several nodes, the ranks of each take over each other's shards of the mean.
    """
    if len(current.cluster.nodes) > 1 or current.world.size == 1:
        return False
    found = [one.replicas.differ_at_merge(what) for one in checks]
    return any(found)
