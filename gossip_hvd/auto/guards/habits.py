"""Finds habits of a script that gossip would break, while ``method="auto"`` still all-reduces.

Rank 0 looks at the steps in which the data are judged, and that verdict waits for these checks.
"""

from __future__ import annotations

import numpy as np

from gossip_hvd.auto.findings import CLIPPING, WEIGHT_EDITS, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import Subscriber, Values
from gossip_hvd.auto.sampling.samples import Probe, Sample
from gossip_hvd.engine.lr_correction.sample import is_bent

IN_A_ROW = 3
"""So many steps in a row make a habit; a single load or broadcast is none."""

PERIOD = 32
"""The rounds between two later looks."""

ROUNDING = 1e-6
"""The relative change of a weight that a constraint may cause if it is applied twice."""


class HabitCheck(Check):
    """Forbids gossip once ``note`` has been told of the habit in some steps in a row."""

    reads, guards_gossip, may_rest = Values.STEP, True, True
    _looks = _in_a_row = 0

    def start(self) -> bool:  # noqa: D102
        sampler, model = self.sampler, self.sampler.model()
        self.is_undecided = True
        return (
            sampler.chooses_method
            and not sampler.rank
            and bool(model and model.traits.has_local_steps)
        )

    def is_due(self) -> bool:  # noqa: D102
        sampler = self.sampler
        is_time = self.is_undecided or sampler.rounds % PERIOD == 0
        return is_time and sampler.all_reduces and not sampler.hides_own_gradient

    def note(self, cause: str) -> None:
        """Count a step; ``cause`` names the habit if the step has shown it, and is else empty."""
        self._looks, self._in_a_row = self._looks + 1, self._in_a_row + 1 if cause else 0
        self.is_undecided = self._looks < IN_A_ROW or self._in_a_row > 0
        if self._in_a_row == IN_A_ROW:
            self.sampler.forbid_gossip(Finding(self.topic, self.sampler.total, cause))
            self.sampler.unsubscribe(self)


class BentGradients(HabitCheck):
    """Finds clipping by value or by row under a linear optimizer, which no rate can make up for."""

    topic = CLIPPING

    def on_sample(self, probe: Probe) -> None:  # noqa: D102
        averaged, used = probe.averaged, probe.used
        is_linear = bool(probe.responses) and all(one.is_linear for one in probe.responses)
        if averaged is None or used is None or not is_linear:
            self.note("")
        elif np.isfinite([averaged, used]).all():
            cause = "the script clips its gradients by value or by row, which gossip cannot follow"
            self.note(cause * is_bent(averaged, used))


class WeightEdits(HabitCheck):
    """Finds weights that change between a step and the next backward pass, as by a mask."""

    topic = WEIGHT_EDITS
    stepped: Sample | None = None

    def start(self) -> bool:  # noqa: D102
        if is_wanted := super().start():
            self.sampler.subscribe(_NextWeights(self))
        return is_wanted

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
        name = now.names[edited[0]] if edited.size else ""
        self.note(f"the script masks or constrains {name!r} between its steps" * bool(name))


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
