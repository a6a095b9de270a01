"""Finds replicas that drift apart under gossip; ``method="auto"`` then returns to all-reduce.

Each round removes a part of the consensus distance Ξ, and each step adds the noise of the nodes'
batches. The mean ū of the n nodes' steps has 1/√n of that noise, or more. So in a healthy job

    Ξ / (√n · ‖ū‖)

is about 1 or less, whatever the learning rate and the optimizer. It rises if the nodes' steps push
the replicas apart faster than gossip mixes them, as they do at a rate that only all-reduce bears:
such steps cancel in ū. The merged model is still good then, since it has only made the steps ū.

Rank 0 takes both sizes from the values that ``sampling/gathering.py`` collects anyway.
"""

from __future__ import annotations

import math
from collections import deque

import numpy as np

from gossip_hvd.auto.findings import DRIFT, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import GRADIENT, UPDATE, WEIGHTS, Floats, JobSample

LIMIT = 4.0
"""The ratio from which replicas drift."""

GROWTH, HISTORY = 2.0, 32
"""Ξ must also be so many times its least value in so many samples. Where the learning rate falls
to zero, the steps vanish, and the distance that rounding leaves does not."""

FEWEST_VALUES = 12
"""With fewer values that all nodes have trained in a step, its sample is left out."""


class Drift(Check):
    """Forbids gossip once the replicas are far apart for the size of their steps."""

    topic = DRIFT
    guards_gossip = True

    def start(self) -> bool:  # noqa: D102
        self._meter = DriftMeter()
        return self.sampler.chooses_method and super().start()

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        if sample.may_be_averaged:
            self._meter = DriftMeter()
        elif (ratio := self._meter.add_sample(sample.values)) > LIMIT:
            reason = (
                f"the replicas were drifting apart (by {ratio:.0f} times what their steps explain)"
            )
            self.sampler.forbid_gossip(Finding(DRIFT, sample.step, reason))
            self.sampler.unsubscribe(self)


class DriftMeter:
    """Compares the consensus distance with the mean step, in successive samples of gossip."""

    def __init__(self) -> None:
        self._distances: deque[float] = deque(maxlen=HISTORY)
        self._last_step: Floats = np.zeros(0)

    def add_sample(self, values: Floats) -> float:
        """Take ``JobSample.values``; return the ratio if the distance has grown, and else 0."""
        weights, step = values[:, :, WEIGHTS], values[:, :, UPDATE].mean(axis=0)
        before, self._last_step = self._last_step, step
        # A rare row of a table has moved in steps that no sample has seen.
        trained = values[:, :, GRADIENT].all(axis=0)
        if np.count_nonzero(trained) < FEWEST_VALUES:
            return 0.0
        distance = math.sqrt(weights.var(axis=0)[trained].mean())
        self._distances.append(distance)
        if before.shape != step.shape or distance < GROWTH * min(self._distances):
            return 0.0
        # The distance needs some rounds to follow a learning rate that has just been lowered.
        square = max(np.square(one[trained]).mean() for one in (before, step))
        return distance / math.sqrt(len(values) * square) if square else 0.0
