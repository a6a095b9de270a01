"""Tells a job that waits long for its link, once, that ``method="auto"`` would pay.

The rank that comes last to a round waits for no peer, but still for the link. So only the shortest
wait of any rank in any recent round is held against the link.
"""

from __future__ import annotations

from gossip_hvd.adapter.checks.auto_gain import would_gain
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.messages import try_auto
from gossip_hvd.auto.rule import BRIEF
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.windows import Window
from gossip_hvd.auto.step_times.measurements import RoundTimes

LONG = 1 / 5
"""The part of its time that a job must wait for the link."""

SHORTEST_WAIT = 2 * BRIEF
"""Seconds of a wait below which ranks may only have waited for a core."""


class LinkWait(Check):
    """Speaks if the wait for the link was long in two windows in a row."""

    topic = "link wait"
    _was_long = False

    def on_window(self, window: Window) -> None:  # noqa: D102
        model, waits = model_of(self.sampler), window.values("least_wait")
        if not self.checks.may_advise or model is None or None in waits:
            return
        if model.engine.tuner.changes_options:
            return
        least = min((RoundTimes(*one) for one in waits), key=lambda times: times.waited)
        arithmetic = max(window.values("arithmetic"))
        step = max(one["step_seconds"] for one in window.values("measured"))
        compute = max(one["compute_seconds"] for one in window.values("measured"))
        # Encoding and mixing go on beside the transfer, so they explain only a wait of their size.
        is_long = least.waited > max(LONG * step, SHORTEST_WAIT, 3 * arithmetic)
        was_long, self._was_long = self._was_long, is_long
        if not (is_long and was_long):
            return
        if would_gain(model.engine, least._replace(compute=compute)):
            part, advice = min(1.0, least.waited / step), try_auto(model.options.given)
            self.checks.advise(f"this job waits for its link for {part:.0%} of its time. {advice}")
