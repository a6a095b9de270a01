"""Says what ``"auto"`` options would choose for a job that does not run with them.

It runs the job's own policy, with predicted or known steps in place of trials.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from gossip_hvd.auto.candidates import ExchangeConfig, HostLibrary, candidates
from gossip_hvd.auto.evidence import Evidence
from gossip_hvd.auto.policy import TRIAL, PolicyState, Review, update
from gossip_hvd.auto.step_times.estimates import Estimates
from gossip_hvd.auto.step_times.measurements import RecentSteps
from gossip_hvd.auto.step_times.step_time import StepModel
from gossip_hvd.auto.steps_needed import DRIFT_CORRECTION_PAYS, OptimizerKind
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.methods.recipes import AUTO

METHOD_AUTO = ExchangeConfig(AUTO, AUTO, AUTO, AUTO)
"""What a program asks for by ``method="auto"`` alone."""

USUAL_MOMENTUM = 0.9


class Forecast(NamedTuple):
    """The candidate on which the trials end, and the seconds of its step."""

    config: ExchangeConfig
    step: float


def forecast(
    configs: tuple[ExchangeConfig, ...],
    model: StepModel,
    known: Mapping[ExchangeConfig, RecentSteps] | None = None,
) -> Forecast:
    """Return the end of the trials, if no check finds anything.

    Args:
        configs: the candidates, in the order of preference.
        model: predicts their steps.
        known: steps that take the place of its predictions.
    """
    state, known = PolicyState.start(configs), known or {}
    while not state.is_settled:
        steps = known.get(state.present) or predicted_steps(model, state.present)
        state = update(state, Review(steps, model, Evidence(is_shuffled=True)))
    return Forecast(state.kept, Estimates(model, state.timings).step(state.kept))


def predicted_steps(model: StepModel, config: ExchangeConfig) -> RecentSteps:
    """Return what a trial would measure if the model were right."""
    step = model.punctual_step(config)
    waited = (step - model.compute) / model.part
    return RecentSteps(step, model.compute, (waited,), TRIAL, model.hidden, part=model.part)


def forecast_of_method(
    model: StepModel,
    known: Mapping[ExchangeConfig, RecentSteps],
    *,
    may_gossip: bool = True,
    only_known: bool = False,
) -> Forecast:
    """Return the end of the trials under ``method="auto"``, with the corrections that it implies.

    Args:
        model: see ``forecast``.
        known: the same.
        may_gossip: whether gossip is a candidate.
        only_known: whether to leave out our candidates whose steps are not known.
    """
    is_adaptive = model.optimizer is not OptimizerKind.SGD
    rules = DriftCorrection(USUAL_MOMENTUM, shares_second_moment=is_adaptive)
    model = model._replace(
        chooses_method=True,
        optimizer=OptimizerKind.CORRECTED if is_adaptive else OptimizerKind.SGD,
        drift_correction=rules if model.nodes >= DRIFT_CORRECTION_PAYS else DriftCorrection(),
    )
    configs = candidates(METHOD_AUTO, Crossover(), model.nodes, HostLibrary("Horovod"))
    configs = tuple(one for one in configs if one in known or one.is_host or not only_known)
    return forecast(tuple(one for one in configs if one.method or may_gossip), model, known)
