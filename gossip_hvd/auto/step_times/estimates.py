"""Gives the step of each candidate: as it was measured, or else as the measured ones suggest."""

from __future__ import annotations

from collections.abc import Mapping

from gossip_hvd.auto.candidates import ExchangeConfig
from gossip_hvd.auto.rule import LONG_WAIT
from gossip_hvd.auto.step_times.measurements import RecentSteps
from gossip_hvd.auto.step_times.step_time import StepModel, after_first_gradient


class Estimates:
    """The steps of all candidates, in seconds. Predictions are optimistic, since trials follow.

    Args:
        job: a model whose ``compute``, ``transfer``, ``hidden`` and ``part`` are not set yet.
        timings: of at least one candidate.

    Attributes:
        model: with the shortest computation and transfer that any of the timings shows.
    """

    def __init__(self, job: StepModel, timings: Mapping[ExchangeConfig, RecentSteps]) -> None:
        self._timings = timings
        compute = min(steps.compute - steps.own_work for steps in timings.values())
        ours = [steps.hidden for one, steps in timings.items() if not one.is_host]
        hidden = max(ours, default=after_first_gradient(compute))
        if job.late:  # The latest rank's computation has the lateness in it.
            hidden *= min(1.0, job.late.compute / max(compute, 1e-9))
            compute = job.late.compute
        part = min(steps.part for steps in timings.values())
        job = job._replace(compute=max(0.0, compute), hidden=hidden, part=part)
        transfer = min(job.longest_transfer(one, steps) for one, steps in timings.items())
        self.model = job._replace(transfer=transfer)

    def cost(self, config: ExchangeConfig) -> float:
        """Return the time to Horovod's loss, divided by Horovod's number of steps."""
        return self.model.steps_needed(config) * self.step(config)

    def step(self, config: ExchangeConfig) -> float:
        """Return the mean step, with the waits for late peers.

        These waits come from a replay of all nodes' steps, since a trial misses rare stalls.
        """
        model = self.model
        if config not in self._timings:
            return model.step(config) + self._expected_overhead(config)
        step = self._punctual_step(config) + model.late_wait(config)
        if model.late and not config.method:  # Gossip must really have escaped these waits.
            return max(step, self._timings[config].shortest)
        return step

    def _punctual_step(self, config: ExchangeConfig) -> float:
        model = self.model
        steps = self._timings[config]._replace(part=model.part)  # Few rounds give it only roughly.
        if model.late:
            return steps.punctual_step(model.late.compute)
        return steps.punctual_step(steps.compute - steps.own_work) if model.part < 1 else steps.step

    def _expected_overhead(self, config: ExchangeConfig) -> float:
        """Return what measured candidates have taken beyond the model, if they are like this one.

        Waits for peers that are not known to be late are taken to be common to all candidates.
        Among punctual peers gossip is to save a wait for the link. So there it is not expected to
        take less processor time than the best all-reduce, nor than all of ours, unless a delay
        would hide a long wait for the link. Among late ones it takes no less than other gossip.
        """
        overheads = {
            one: max(0.0, self._punctual_step(one) - self.model.punctual_step(one))
            for one in self._timings
        }
        alike = [
            seconds
            for one, seconds in overheads.items()
            if _run_same_code(one, config) and not self._timings[one].has_harmed
        ]
        if not self.model.late:
            common = min(steps.wait_for_peers for steps in self._timings.values())
        else:
            gossips = [seconds for one, seconds in overheads.items() if not one.method]
            common = 0.0 if config.method else min(gossips, default=0.0)
        overhead = min(alike, default=common)
        all_reduces = [one for one in self._timings if one.method]
        if config.method or self.model.late or not all_reduces:
            return overhead
        best = min(all_reduces, key=self._punctual_step)
        if config.is_delayed and self._waits_long_for_link(best):
            return overhead
        ours = [overheads[one] for one in all_reduces if not one.is_host]
        return max(overhead, overheads[best], min(ours or [0]))

    def _waits_long_for_link(self, config: ExchangeConfig) -> bool:
        """Whether its bytes explain a long wait, as when the largest gradient is the last one."""
        steps = self._timings[config]
        return LONG_WAIT * steps.compute < steps.waited <= self.model.transfer_with(config)


def _run_same_code(one: ExchangeConfig, other: ExchangeConfig) -> bool:
    """Whether two candidates differ only in their number of bytes or of peers."""
    kinds = [(c.is_host, bool(c.method), c.is_quantized, c.is_delayed) for c in (one, other)]
    return kinds[0] == kinds[1]
