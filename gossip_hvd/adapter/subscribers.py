"""Makes a model's sampler with its subscribers: ``lr_correction``, the checks and the timing."""

from __future__ import annotations

from gossip_hvd.adapter.checks.checks import Checks
from gossip_hvd.adapter.corrector import Corrector
from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.auto.sampling.windows import StepWindows


def observe_steps(model: Model) -> tuple[StepSampler, Checks]:
    """Return the sampler that the model's adapter reports to, and its checks."""
    sampler = StepSampler(model)
    sampler.subscribe(Corrector(sampler))
    checks = Checks(sampler)
    sampler.subscribe(StepWindows(sampler))
    return sampler, checks
