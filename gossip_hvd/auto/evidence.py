"""What the checks have found out about a model, by which ``method="auto"`` limits its choice."""

from __future__ import annotations

from typing import NamedTuple

from gossip_hvd.auto.candidates import FIVE_LEVELS
from gossip_hvd.auto.findings import SHUFFLED_DATA, Finding


class Evidence(NamedTuple):
    """The findings about a script and its data.

    Attributes:
        is_shuffled: whether the nodes' gradients are known to differ only by noise.
        forbids_gossip: whether gossip would learn less than all-reduce, or break the script.
        ruled_out: the all-reduces that the job must not use, such as those with too few bits.
        unproven: those that it must not use yet; see ``auto/guards/rounding.py``.
    """

    is_shuffled: bool = False
    forbids_gossip: bool = False
    ruled_out: frozenset[str] = frozenset()
    unproven: frozenset[str] = frozenset()

    def merged(self, other: Evidence) -> Evidence:
        """Return all that either of the two knows."""
        return Evidence(
            self.is_shuffled or other.is_shuffled,
            self.forbids_gossip or other.forbids_gossip,
            self.ruled_out | other.ruled_out,
            self.unproven & other.unproven,
        )


NOTHING_KNOWN = Evidence(unproven=frozenset([FIVE_LEVELS]))


class EvidenceRecord:
    """One rank's evidence on one model. It outlives the model's engines, and only ever grows.

    Attributes:
        known: all of it.
        against_gossip, against_bits: the causes of findings that the user has yet to be told.
    """

    def __init__(self, known: Evidence = NOTHING_KNOWN) -> None:
        self.known = known
        self.against_gossip = self.against_bits = ""
        self._imposed = Evidence()

    @property
    def found(self) -> Evidence:
        """What a checkpoint stores: all but the limits of this job's options."""
        known, imposed = self.known, self._imposed
        return known._replace(
            forbids_gossip=known.forbids_gossip and not imposed.forbids_gossip,
            ruled_out=known.ruled_out - imposed.ruled_out,
        )

    def impose(self, ruled_out: frozenset[str], cause: str = "") -> None:
        """Keep this job from these all-reduces, but not one that resumes it."""
        self._imposed = self._imposed.merged(Evidence(ruled_out=ruled_out))
        self.rule_out(ruled_out, cause or self.against_bits)

    def bar_gossip(self, cause: str) -> None:
        """Keep this job from gossip, but not one that resumes it."""
        self._imposed = self._imposed._replace(forbids_gossip=True)
        self.forbid_gossip(cause)

    def add(self, more: Evidence) -> None:
        """Add what other ranks, or an earlier job, have found."""
        self.known = self.known.merged(more)

    def take(self, finding: Finding) -> None:
        """Add what a check has found."""
        if finding.topic == SHUFFLED_DATA:
            self.known = self.known._replace(is_shuffled=True)
        else:
            self.forbid_gossip(finding.reason)

    def allow(self, name: str) -> None:
        """Let the job try an all-reduce that was ``unproven``."""
        self.known = self.known._replace(unproven=self.known.unproven - {name})

    def forbid_gossip(self, cause: str) -> None:
        """Keep the job to all-reduces; ``cause`` is a clause for the user."""
        if not self.known.forbids_gossip:
            self.known, self.against_gossip = self.known._replace(forbids_gossip=True), cause

    def rule_out(self, names: frozenset[str], cause: str) -> None:
        """Keep the job from these all-reduces; ``cause`` is a clause for the user."""
        if not names <= self.known.ruled_out:
            self.known = self.known._replace(ruled_out=self.known.ruled_out | names)
            self.against_bits = cause
