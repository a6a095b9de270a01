"""Warns if the nodes' data differ so much that their gradients persistently disagree (non-IID).

With shuffled data, the difference between a node's gradient and the mean of all nodes is noise:
its direction in one step says nothing about a later step. If each node has classes or sources of
its own, the direction stays. So rank 0 correlates these differences between all pairs of recent
sampled steps. It uses the values that ``sampling/gathering.py`` collects.

Under gossip each replica adapts to its own data, which hides much of the difference, and so the
warning needs about a hundred steps. With ``method="auto"`` the first samples are of all-reduce: the
nodes have equal weights, and five to eight steps tell whether the job may gossip. From then on
every sample is tested again, by stricter limits, since a long run makes thousands of tests.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from gossip_hvd.auto.findings import DATA_SKEW, SHUFFLED_DATA, Finding
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import GRADIENT, Floats, JobSample
from gossip_hvd.auto.tuner import tuner_of

FIRST, EARLIEST_WARNING = 4, 96
"""The first step that counts, and the first by which most pairs of steps are far apart in time."""

WINDOW = 20
"""How many of the latest sampled steps are compared."""

FEWEST_VALUES = 32
"""With fewer values that differ between the nodes, a sample is left out."""

CORRELATION = 0.05
"""The least mean correlation that counts. It is low, since replicas adapt to their own data."""

SIGNIFICANCE = 4.0
"""By how many standard errors the mean correlation must exceed zero."""

FEWEST_STEPS = 5
"""How many sampled steps of all-reduce a verdict needs."""

MOST_STEPS = 64
"""After so many sampled steps without a verdict, no longer every step is sampled."""

SHUFFLED_CORRELATION = 0.1
"""Shuffled data have a mean correlation that is two standard errors below this."""


class Limits(NamedTuple):
    """Data are skewed if so many latest samples exceed this correlation and this significance."""

    samples: int
    correlation: float
    significance: float


FOR_A_WARNING = Limits(WINDOW, CORRELATION, SIGNIFICANCE)

FOR_THE_TUNER = Limits(WINDOW, CORRELATION, 5.0), Limits(10, 0.1, 4.5)
"""The second finds strong skew within 80 steps of gossip, whatever the data were before."""


class DataSkew(Check):
    """Reports nodes whose sampled gradients keep disagreeing."""

    topic = DATA_SKEW
    guards_gossip = True
    _samples = 0

    def start(self) -> bool:  # noqa: D102
        self.is_undecided = self.sampler.chooses_method
        self._disagreement = Disagreement(first=0 if self.sampler.chooses_method else FIRST)
        return super().start()

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        found, step = self._disagreement, sample.step
        if sample.directions is None:
            is_skewed = found.add_sample(step, sample.values[:, :, GRADIENT])
        else:
            found.add_sample(step, sample.directions)
            is_skewed = self._judge_for_tuner(sample)
        if not is_skewed:
            return
        correlation = found.correlation
        self.report(
            Finding(DATA_SKEW, step, f"the nodes' data differ (correlation {correlation:.2f})"),
            "the nodes' data differ (non-IID): up to step "
            f"{step} their gradients have kept pulling in different directions (correlation "
            f"{correlation:.2f}; shuffled data give 0). With such data, method "
            f"{self.method.name!r} ends less accurate than all-reduce. Shuffle the data across the "
            'nodes if you can. Otherwise use method="auto", which then averages gradients.',
        )

    def _judge_for_tuner(self, sample: JobSample) -> bool:
        """Return whether the data are skewed, and tell the tuner if they are shuffled."""
        found, sampler = self._disagreement, self.sampler
        if any(map(found.exceeds, FOR_THE_TUNER)):
            return True
        if not sample.may_be_averaged:
            return False
        if self.is_undecided and found.is_skewed_at_equal_weights:
            return True
        self._samples += 1
        others_object = sampler.has_finding or any(one is not self for one in sampler.undecided)
        if found.is_shuffled and not others_object and (engine := sampler.engine):
            tuner_of(engine).take_finding(
                Finding(SHUFFLED_DATA, sample.step, "the data are shuffled")
            )
            self.is_undecided = False
        elif self._samples >= MOST_STEPS:
            self.is_undecided = False
        return False


class Disagreement:
    """Correlates, between steps, how each node's gradient differs from the mean.

    Args:
        first: the first step that counts.

    Attributes:
        correlation: the mean over all pairs of the latest sampled steps; near 0 for shuffled data.
    """

    def __init__(self, first: int = FIRST) -> None:
        self._directions: deque[Floats] = deque(maxlen=WINDOW)
        self._products: Floats = np.zeros((0, 0))  # of all pairs of directions
        self._first, self._standard_error = first, math.inf
        self.correlation = 0.0

    @property
    def is_skewed_at_equal_weights(self) -> bool:
        """Whether the data clearly differ, if all samples are from steps of all-reduce."""
        return self.correlation > max(CORRELATION, SIGNIFICANCE * self._standard_error)

    @property
    def is_shuffled(self) -> bool:
        """Whether they clearly do not, or by too little to count, under the same condition."""
        margin = 2 * self._standard_error
        is_noise = self.correlation < min(margin, SHUFFLED_CORRELATION - margin)
        return is_noise or self.correlation + margin < CORRELATION

    def exceeds(self, limits: Limits) -> bool:
        """Return whether the latest samples show skew; then ``correlation`` is theirs."""
        pairs = self._pairs(limits.samples)
        is_significant = pairs.sum() > limits.significance * np.linalg.norm(pairs)
        if not (is_significant and pairs.mean() > limits.correlation):
            return False
        self.correlation = float(pairs.mean())
        return True

    def add_sample(self, step: int, gradients: Floats) -> bool:
        """Take a step's gradients by node, parameter and value; return whether to warn of skew."""
        direction = _deviation_from_mean(gradients)
        if step < self._first or np.count_nonzero(direction.any(axis=0)) < FEWEST_VALUES:
            return False
        if self._directions and self._directions[0].size != direction.size:
            self._directions.clear()  # The nodes or the trained parameters have changed.
        self._directions.append(_normalized(direction.ravel(), axis=0))
        rows = np.stack(self._directions)
        self._products = rows @ rows.T
        pairs = self._pairs(WINDOW)
        self.correlation = float(pairs.mean()) if pairs.size else 0.0
        is_enough = len(rows) >= FEWEST_STEPS
        self._standard_error = pairs.std(ddof=1) / math.sqrt(pairs.size) if is_enough else math.inf
        return step >= EARLIEST_WARNING and self.exceeds(FOR_A_WARNING)

    def _pairs(self, samples: int) -> Floats:
        """Return the correlations of all pairs among so many latest samples."""
        latest = self._products[-samples:, -samples:]
        return latest[np.triu_indices(len(latest), 1)]


def _deviation_from_mean(gradients: Floats) -> Floats:
    """Each node's difference from the mean, with length 1 for every sampled value.

    A node's gradient is normalized first, since node sizes and loss scalers give it any length.
    """
    directions = _normalized(gradients, axis=2)
    return _normalized((directions - directions.mean(axis=0)).round(9), axis=0)


def _normalized(values: Floats, axis: int) -> Floats:
    lengths = np.linalg.norm(values, axis=axis, keepdims=True)
    found: Floats = values / np.where(lengths > 0, lengths, 1)
    return found
