"""Runs one check of ``adapter/checks`` without a job."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.sampling.sampler import StepSampler


def lone_check(kind, engine=None, *, auto=False, **session):
    """Return a check of this class on rank 0, and the list to which it adds what it says."""
    said = []
    method, session = SimpleNamespace(name="crossover"), SimpleNamespace(**session)
    sampler = SimpleNamespace(engine=engine, method=method, session=session, enabled=True)
    sampler.chooses_method, sampler.has_finding, sampler.undecided = auto, False, []
    sampler.model = lambda: SimpleNamespace(engine=engine, options=EngineOptions())
    sampler.forbid_gossip = partial(StepSampler.forbid_gossip, sampler)
    checks = SimpleNamespace(sampler=sampler, on=True)

    checks.warn = lambda topic, text: said.append(text)
    sampler.unsubscribe = lambda check: setattr(sampler, "enabled", False)
    check = kind(checks)
    assert check.start()
    return check, said
