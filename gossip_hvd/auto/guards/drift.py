"""Finds replicas that drift apart under gossip; ``method="auto"`` then returns to all-reduce.

Let d be a replica's distance from the mean of all n. Its gradient differs from their mean ḡ by

    δ = H d + the noise of its batch

where H is the curvature of the loss. In a healthy job the noise outweighs H d. At a learning rate
that only all-reduce bears, the steps overshoot: H d makes the next d, and d grows faster than
gossip shrinks it. There are two signs of that, whatever the optimizer and the size of the noise:

- δ points along d. Their cosine is large as soon as the rate is near that limit, while d is still
  too small to show in the loss.
- δ is longer than noise explains, which is about √n · ‖ḡ‖ at most. This finds a steep direction
  that is only a small part of d.

The merged model is still good then, since such steps cancel in the mean. Rank 0 takes both signs
from the values that ``sampling/gathering.py`` collects.
"""

from __future__ import annotations

from collections import deque
from statistics import fmean

import numpy as np

from gossip_hvd.auto.findings import DRIFT, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import GRADIENT, UPDATE, WEIGHTS, Floats, JobSample

SAMPLES = 4
"""So many of the latest samples are judged together."""

COSINE = 0.6
"""The mean cosine from which replicas drift. Healthy networks have 0.3 or less, and 0.5 briefly."""

EXCESS = 3.0
"""They also drift if δ is so many times as long as noise explains, in the median tensor."""

NEGLIGIBLE = 0.03
"""A tensor with a shorter δ is left out. It has no noise, as where only a penalty acts."""


class Drift(Check):
    """Forbids gossip once the nodes' gradients differ by their weights, not by their batches."""

    topic = DRIFT
    guards_gossip = True

    def start(self) -> bool:  # noqa: D102
        self._meter = DriftMeter()
        return self.sampler.chooses_method and super().start()

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        if sample.may_be_averaged:
            self._meter = DriftMeter()
        elif sign := self._meter.add_sample(sample.values):
            reason = f"the replicas were drifting apart ({sign})"
            self.sampler.forbid_gossip(Finding(DRIFT, sample.step, reason))
            self.sampler.unsubscribe(self)


class DriftMeter:
    """Compares how the nodes' gradients and their weights differ, in samples of gossip."""

    def __init__(self) -> None:
        self._cosines: deque[float] = deque(maxlen=SAMPLES)
        self._squares: deque[Floats] = deque(maxlen=SAMPLES)  # ‖ḡ‖² of each tensor

    def add_sample(self, values: Floats) -> str:
        """Take ``JobSample.values``; return the sign of drift in words, or "" if there is none."""
        gradients, weights = values[:, :, GRADIENT], values[:, :, WEIGHTS] - values[:, :, UPDATE]
        delta, distance = gradients - gradients.mean(axis=0), weights - weights.mean(axis=0)
        excess = _quotient(_norms(delta), self._length_of_noise(gradients))
        if not (counts := excess > NEGLIGIBLE).any():
            return ""
        cosines = _quotient((delta * distance).sum(axis=(0, 2)), _norms(delta) * _norms(distance))
        self._cosines.append(float(cosines[counts].mean()))
        if len(self._cosines) < SAMPLES:
            return ""
        if (cosine := fmean(self._cosines)) > COSINE:
            return f"their gradients follow their distance, with a cosine of {cosine:.2f}"
        if (times := np.median(excess[counts])) > EXCESS:
            return f"their gradients differ by {times:.0f} times the noise of their batches"
        return ""

    def _length_of_noise(self, gradients: Floats) -> Floats:
        """Return for each tensor the norm of all nodes' δ, if its gradients were only noise."""
        nodes, squares = len(gradients), np.square(gradients.mean(axis=0)).sum(axis=1)
        if self._squares and self._squares[0].shape != squares.shape:  # Other tensors are trained.
            self._squares.clear()
            self._cosines.clear()
        self._squares.append(squares)
        # One ḡ may be short by chance; and an odd batch lengthens δ and the latest ḡ alike.
        usual = np.maximum(squares, np.mean(self._squares, axis=0))
        lengths: Floats = np.sqrt(nodes * (nodes - 1) * usual)
        return lengths


def _norms(values: Floats) -> Floats:
    """Return the norm of each tensor's values on all nodes."""
    norms: Floats = np.linalg.norm(values, axis=(0, 2))
    return norms


def _quotient(above: Floats, below: Floats) -> Floats:
    """Divide, with the result 0 where the divisor is."""
    found: Floats = np.divide(above, below, out=np.zeros_like(above), where=below > 0)
    return found
