"""Tells a job that waits long for its link, once, what ``recipe="auto"`` would gain.

It reads the measurements that every rank sends to rank 0 now and then (``slow_machines.py``), so it
adds no message and no barrier. The rank that comes last to a round waits for no peer, but still for
the link. So only the shortest wait of any rank in any recent round is held against the link.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_hvd.tuning.advice import Gain
from gossip_hvd.tuning.measurements import RoundTimes
from gossip_hvd.tuning.messages import gain_of_auto
from gossip_hvd.tuning.rule import BRIEF

LONG = 1 / 5
"""The part of its time that a job must wait for the link."""

SHORTEST_WAIT = 2 * BRIEF
"""Seconds of a wait below which ranks may only have waited for a core."""


class LinkWait:
    """Judges the measurements of one model on rank 0.

    Args:
        gain: see ``Tuner.gain_on_link``.
        say: is told the sentence.
    """

    def __init__(
        self, gain: Callable[[RoundTimes], Gain | None], say: Callable[[str], None]
    ) -> None:
        self._gain, self._say = gain, say
        self._heard: dict[int, Mapping[str, Any]] = {}  # by data rank, since the last verdict
        self._was_long = self._has_said = False

    def hear(self, message: Mapping[str, Any], nodes: Sequence[Sequence[int]]) -> None:
        """Keep a rank's measurement, and judge once all ranks of these nodes have sent one."""
        if self._has_said or message["least_wait"] is None:
            return
        self._heard[message["rank"]] = message
        ranks = [rank for node in nodes for rank in node]
        if all(rank in self._heard for rank in ranks):
            messages, self._heard = [self._heard[rank] for rank in ranks], {}
            self._judge(messages)

    def _judge(self, messages: Sequence[Mapping[str, Any]]) -> None:
        """Speak if the link's wait was long in two windows in a row."""
        least = min((RoundTimes(*one["least_wait"]) for one in messages), key=lambda t: t.waited)
        arithmetic = max(one["arithmetic"] for one in messages)
        step = max(one["measured"]["step_seconds"] for one in messages)
        compute = max(one["measured"]["compute_seconds"] for one in messages)
        # Encoding and mixing go on beside the transfer, so they explain only a wait of their size.
        is_long = least.waited > max(LONG * step, SHORTEST_WAIT, 3 * arithmetic)
        was_long, self._was_long = self._was_long, is_long
        if is_long and was_long and (gain := self._gain(least._replace(compute=compute))):
            self._has_said = True
            part = min(1.0, least.waited / step)
            advice = gain_of_auto(gain)
            self._say(f"this job waits for its link for {part:.0%} of its time. {advice}")
