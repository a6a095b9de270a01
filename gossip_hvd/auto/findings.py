"""What a check has found out about a job, as a record on which ``method="auto"`` can act."""

from __future__ import annotations

from dataclasses import dataclass

DATA_SKEW, RARE_ROWS, SHARED_UPDATES = "data skew", "rare rows", "shared updates"
"""The topics of findings with which gossip learns less than all-reduce."""

SKIPPED_STEPS = "skipped steps"
"""The topic of the finding that the script skips more steps under gossip than before it."""

DRIFT = "replica drift"
"""The topic of the finding that gossip no longer keeps the replicas together."""

WEIGHT_EDITS, CLIPPING = "weight edits", "clipping"
"""The topics of findings that the script changes weights or gradients as gossip cannot follow."""

SHUFFLED_DATA = "shuffled data"
"""The topic of the finding that the nodes' gradients differ only by noise."""


@dataclass(frozen=True)
class Finding:
    """One result of a check.

    Attributes:
        topic: one of the names above.
        step: the number of gradient reductions after which it was found.
        reason: a clause for the user, such as "the nodes' data differ (correlation 0.31)".
    """

    topic: str
    step: int
    reason: str
