"""Runs one check of ``adapter/checks`` without a job."""

from __future__ import annotations

import json
from functools import partial
from types import SimpleNamespace

from gossip_hvd.adapter.options import EngineOptions
from gossip_hvd.auto.sampling.sampler import StepSampler
from gossip_hvd.auto.sampling.windows import Window


def lone_check(kind, engine=None, *, auto=False, given=(), **session):
    """Return a check of this class on rank 0, and the list to which it adds what it says."""
    said = []
    method, session = SimpleNamespace(name="crossover"), SimpleNamespace(**session)
    sampler = SimpleNamespace(engine=engine, method=method, session=session, enabled=True)
    sampler.chooses_method, sampler.has_finding, sampler.undecided = auto, False, []
    sampler.model = lambda: SimpleNamespace(engine=engine, options=EngineOptions(given=given))
    sampler.forbid_gossip = partial(StepSampler.forbid_gossip, sampler)
    checks = SimpleNamespace(sampler=sampler, on=True, may_advise=True)

    def advise(sentence):
        checks.may_advise = False
        said.append(sentence)

    checks.advise, checks.warn = advise, lambda topic, text: said.append(text)
    sampler.unsubscribe = lambda check: setattr(sampler, "enabled", False)
    check = kind(checks)
    assert check.start()
    return check, said


def window_of(nodes, reports):
    """Return the window with these reports of ranks 0, 1, …, as they arrive after JSON."""
    return Window(nodes, dict(enumerate(json.loads(json.dumps(reports)))))
