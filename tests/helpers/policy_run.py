"""Runs the policy of ``"auto"`` on given step times, without an engine."""

from __future__ import annotations

from itertools import groupby

from gossip_hvd.auto.candidates import ExchangeConfig, HostLibrary, candidates
from gossip_hvd.auto.evidence import Evidence
from gossip_hvd.auto.policy import TRIAL, PolicyState, Review, update
from gossip_hvd.auto.step_times.measurements import RecentSteps, RoundTimes
from gossip_hvd.auto.step_times.step_time import StepModel, after_first_gradient
from gossip_hvd.auto.step_times.step_window import StepWindow
from gossip_hvd.methods import Crossover

BOTH, RECIPE = ExchangeConfig("auto", "auto"), ExchangeConfig("auto", "auto", "auto")
METHOD = RECIPE._replace(method="auto")
SHUFFLED = Evidence(is_shuffled=True)


def link(compute, transfer, **more):
    return StepModel(compute, transfer, hidden=after_first_gradient(compute), **more)


def name_of(config):
    return config.method or " ".join(filter(None, config[:3]))


def forecast(configs, model):
    """Return the candidate that is kept if each trial measures just what the model predicts."""
    state = PolicyState.start(configs)
    while not state.is_settled:
        step = model.punctual_step(state.present)
        waited = (step - model.compute) / model.part
        steps = RecentSteps(step, model.compute, (waited,), TRIAL, model.hidden, part=model.part)
        state = update(state, Review(steps, model, SHUFFLED))
    return state.kept


class Run:
    """Steps take as long as the model predicts, and what ``extra(config)`` adds to their wait.

    Attributes:
        scale: given a step's number, returns the factor of its computation.
        ran, seconds: the candidate and the time of each step.
    """

    def __init__(self, model, asked=METHOD, *, extra=lambda config: 0.0, evidence=SHUFFLED):
        self.model, self.extra, self.evidence = model, extra, evidence
        self._is_method, self.scale, self.queued = bool(asked.method), lambda step: 1.0, 0.0
        configs = candidates(asked, Crossover(), model.nodes, HostLibrary("Horovod"))
        self.state, self.ran, self.seconds = PolicyState.start(configs), [], []
        self._window, self._rounds = StepWindow(), self.state.rounds_to_review

    def train(self, steps):
        for _ in range(steps):
            model = self.model._replace(chooses_method=self._is_method)
            config, number = self.state.present, len(self.ran)
            waited = model.punctual_step(config) - model.compute + self.extra(config)
            compute = self.scale(number) * model.compute
            hidden = 0.0 if config.is_host else model.hidden
            times = RoundTimes(compute, waited, hidden, queued=self.queued)
            self._window.add(times, mixes=True, is_delayed=False)
            self.ran.append(name_of(config))
            self.seconds.append(compute + waited)
            self._rounds -= 1
            if not self._rounds:
                self._review(model._replace(compute=0.0, transfer=0.0, hidden=0.0))
        return self

    def _review(self, job):
        before = self.state.present
        review = Review(self._window.recent_steps(0.0), job, self.evidence, len(self.ran))
        self.state = update(self.state, review)
        self._rounds = self.state.rounds_to_review
        if self.state.present != before:
            self._window.begin(self.state.warm_up)
        elif self.state.is_settled:
            self._window.keep_last(2)

    @property
    def order(self):
        return [name for name, _ in groupby(self.ran)]

    @property
    def cost_of_trials(self):
        """The part of the run that was lost against one with the last candidate alone."""
        return sum(self.seconds) / (len(self.seconds) * self.seconds[-1]) - 1
