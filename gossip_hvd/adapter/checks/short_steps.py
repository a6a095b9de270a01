"""Warns a job without ``lr_correction`` if its steps are much shorter than all-reduce's.

Rank 0 computes the option's factor from the values that ``sampling/gathering.py`` collects.
"""

from __future__ import annotations

from gossip_hvd import messages
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import GRADIENT, UPDATE, USED, JobSample
from gossip_hvd.engine.lr_correction.factor import Estimate, updated_estimate
from gossip_hvd.engine.lr_correction.sample import pack_sample

NOTABLE = 1.3
"""A larger factor is reported."""

EARLIEST_WARNING = 24
"""The first step by which the factor is an average of several samples, and has nearly settled."""


class ShortSteps(Check):
    """Follows the factor on rank 0, and warns once in the job."""

    topic = "short steps"
    _estimate = Estimate()

    def start(self) -> bool:  # noqa: D102
        model = model_of(self.sampler)
        return super().start() and bool(model and model.traits.watches_lr)

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        step, samples, own = sample.step, sample.values, sample.own
        if not own.responses:
            return
        packed = [
            pack_sample(node[:, GRADIENT], node[:, USED], node[:, UPDATE], own.sizes, own.responses)
            for node in samples
        ]
        shares = self.sampler.session.cluster.shares
        self._estimate = updated_estimate(self._estimate, packed, step, shares)
        if step < EARLIEST_WARNING or self._estimate.factor <= NOTABLE:
            return
        is_linear = all(response.is_linear for response in own.responses)
        cause = "clipped more" if is_linear else "noisier, and the optimizer divides by its size"
        messages.warn(
            self.topic,
            f"weight updates are {self._estimate.factor:.1f} times smaller than with Horovod at "
            f"this learning rate, because a node's gradient is {cause}. To correct that, pass "
            'method="auto", or lr_correction=True beside your method. Pass lr_correction=False if '
            "you have tuned the rate under gossip.",
            where="job",
        )
