"""Asks the policy whether ``method="auto"`` would gain anything for a job with fixed options."""

from __future__ import annotations

from gossip_hvd.auto.forecast import gain_of_auto
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.auto.step_times.measurements import Lateness, RecentSteps, RoundTimes
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.engine import Engine
from gossip_hvd.methods.plan import WEIGHTS


def would_gain(engine: Engine, step: RoundTimes, late: Lateness | None = None) -> bool:
    """Return whether to advise it; of several models with the same options, only the oldest does.

    Args:
        engine: the job's.
        step: the times of the rank that waits least.
        late: what late peers cost.
    """
    tuner = tuner_of(engine)
    if engine.staleness or tuner.leader is not tuner or WEIGHTS not in engine.method.needs.gossiped:
        return False
    steps = RecentSteps(
        step.compute + step.waited, step.compute, (step.waited,), TRIAL, step.hidden
    )
    return gain_of_auto(tuner.config, steps, tuner.job_model()._replace(late=late)) is not None
