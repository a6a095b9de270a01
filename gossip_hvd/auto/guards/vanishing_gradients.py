"""Ends the default's gossip once the gradients vanish; see ``auto/guards/gradient_trend.py``."""

from __future__ import annotations

from gossip_hvd.auto.findings import VANISHING_GRADIENTS, Finding
from gossip_hvd.auto.guards.gradient_trend import GradientTrend
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.samples import GRADIENT, JobSample

REASON = "the gradients keep shrinking, as in a fit without noise, which gossip would end worse"


class VanishingGradients(Check):
    """Runs on rank 0, in a job that names no method and may gossip."""

    topic, guards_gossip = VANISHING_GRADIENTS, True

    def start(self) -> bool:  # noqa: D102
        model, self._trend = self.sampler.model(), GradientTrend()
        return model is not None and model.options.needs_permit and super().start()

    def on_job_sample(self, sample: JobSample) -> None:  # noqa: D102
        if self._trend.add(sample.values[:, :, GRADIENT]):
            self.sampler.forbid_gossip(Finding(self.topic, sample.step, REASON))
            self.sampler.unsubscribe(self)
