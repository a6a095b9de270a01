"""Tells a job whose machines are now and then late, once, that ``method="auto"`` would pay."""

from __future__ import annotations

from gossip_hvd.adapter.checks.auto_gain import would_gain
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.messages import try_auto
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.windows import Window
from gossip_hvd.auto.step_times.measurements import RoundTimes
from gossip_hvd.auto.step_times.stragglers import Timeline
from gossip_hvd.auto.tuner import tuner_of
from gossip_hvd.engine.engine import Engine


class LateMachines(Check):
    """Speaks if other options would have paid in two windows in a row."""

    topic = "late machines"
    _would_gain = False

    def on_window(self, window: Window) -> None:  # noqa: D102
        model = model_of(self.sampler)
        if not (self.checks.may_advise and model and window.timeline):
            return
        if model.options.is_auto_recipe:
            return
        before, self._would_gain = self._would_gain, _would_gain(model.engine, window.timeline)
        if before and self._would_gain:
            advice = try_auto(model.options.given)
            self.checks.advise(f"this job's machines are now and then late. {advice}")


def _would_gain(engine: Engine, timeline: Timeline) -> bool:
    job = tuner_of(engine).job_model()
    if job.nodes != timeline.compute.shape[1] or not engine.method.needs.gossiped:
        return False
    if timeline.has_barrier() or not (late := timeline.lateness(engine.method, engine.state)):
        return False
    if not timeline.shows_wait(job._replace(late=late).late_wait(tuner_of(engine).config)):
        return False
    return would_gain(engine, RoundTimes(late.compute, 0.0, 0.0), late)
