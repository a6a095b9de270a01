"""Finds a script that masks or constrains its weights, while ``method="auto"`` still all-reduces.

Under gossip each node would choose a mask of its own, and their mean would be no pruned model.
Rank 0 looks at the steps in which the data are judged, and that verdict waits for this check.
"""

from __future__ import annotations

import numpy as np

from gossip_hvd.auto.findings import WEIGHT_EDITS, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import Subscriber, Values
from gossip_hvd.auto.sampling.samples import Probe, Sample

IN_A_ROW = 3
"""So many steps in a row make a habit; a single load or broadcast is none."""

PERIOD = 32
"""The rounds between two later looks."""

ROUNDING = 1e-6
"""The relative change of a weight that a constraint may cause if it is applied twice."""


class WeightEdits(Check):
    """Forbids gossip if weights keep changing between a step and the next backward pass."""

    topic, reads = WEIGHT_EDITS, Values.STEP
    guards_gossip = may_rest = is_undecided = True
    stepped: Sample | None = None
    _looks = _in_a_row = 0

    def start(self) -> bool:  # noqa: D102
        sampler, model = self.sampler, self.sampler.model()
        has_local_steps = model is not None and model.traits.has_local_steps
        if is_wanted := sampler.chooses_method and has_local_steps and not sampler.rank:
            sampler.subscribe(_NextWeights(self))
        return is_wanted

    def is_due(self) -> bool:  # noqa: D102
        sampler = self.sampler
        is_time = self.is_undecided or sampler.rounds % PERIOD == 0
        return is_time and sampler.all_reduces and not sampler.hides_own_gradient

    def on_sample(self, probe: Probe) -> None:  # noqa: D102
        self.stepped = self.sampler.read_weights()

    def compare(self, now: Sample) -> None:
        """Take the weights at the reduction that follows a sampled step."""
        before, self.stepped = self.stepped, None
        if before is None or before.names != now.names or not self.sampler.all_reduces:
            return
        with np.errstate(invalid="ignore"):
            changes = np.abs(now.values - before.values).max(axis=1)
            edited = np.flatnonzero(changes > ROUNDING * np.abs(now.values).max(axis=1))
        self._looks, self._in_a_row = self._looks + 1, self._in_a_row + 1 if edited.size else 0
        self.is_undecided = self._looks < IN_A_ROW or self._in_a_row > 0
        if self._in_a_row == IN_A_ROW:
            cause = f"the script masks or constrains {now.names[edited[0]]!r} between its steps"
            self.sampler.forbid_gossip(Finding(self.topic, self.sampler.total, cause))
            self.sampler.unsubscribe(self)


class _NextWeights(Subscriber):
    """Reads the weights for ``WeightEdits``; a subscriber reads only one kind of values."""

    topic, reads, guards_gossip = f"{WEIGHT_EDITS}, next step", Values.WEIGHTS, True
    may_rest = True  # It follows a step of this library's all-reduce.

    def __init__(self, check: WeightEdits) -> None:
        super().__init__(check.sampler)
        self._check = check

    def is_due(self) -> bool:
        return self._check.stepped is not None

    def on_weights(self, sample: Sample) -> None:
        self._check.compare(sample)
