"""Tells a job whose machines are now and then late, once, which options would pay.

It also finds a machine that is always slower, against which no option helps. The times of the last
steps travel with the measurements that every rank sends to rank 0 now and then
(``slow_machines.py``), so it adds no message and no barrier.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from gossip_hvd.tuning.advice import Gain
from gossip_hvd.tuning.measurements import Processor, RankSamples, StepSample
from gossip_hvd.tuning.messages import gain_of_auto
from gossip_hvd.tuning.stragglers import Timeline


def plain_samples(samples: RankSamples) -> list[Any]:
    """Return a rank's samples for JSON, in less than 2.5 kB."""
    return [samples.processor, [[round(value, 4) for value in step] for step in samples.steps]]


class LateMachines:
    """Judges the measurements of one model on rank 0.

    Args:
        gain: see ``Tuner.gain_against_lateness``.
        say: is told the sentence.
    """

    def __init__(self, gain: Callable[[Timeline], Gain | None], say: Callable[[str], None]) -> None:
        self._gain, self._say = gain, say
        self._heard: dict[int, RankSamples] = {}  # by data rank, since the last verdict
        self._would_gain = self._has_said = False
        self._slow_node: int | None = None

    def hear(self, message: Mapping[str, Any], nodes: Sequence[Sequence[int]]) -> list[float]:
        """Keep a rank's measurement, and judge once all ranks of these nodes have sent one.

        Returns:
            The seconds of each node's usual computation, if the same node was clearly the slowest
            in two windows in a row; otherwise nothing.
        """
        if not message.get("steps"):
            return []
        processor, steps = message["steps"]
        samples = RankSamples(Processor(*processor), [StepSample(*step) for step in steps])
        self._heard[message["rank"]] = samples
        if not all(rank in self._heard for node in nodes for rank in node):
            return []
        heard, self._heard = self._heard, {}
        timeline = Timeline.of([[heard[rank] for rank in node] for node in sorted(nodes, key=min)])
        if timeline is None:
            return []
        self._advise(timeline)
        before, self._slow_node = self._slow_node, timeline.slow_node
        is_lasting = before is not None and before == self._slow_node
        return [*map(float, timeline.usual_compute)] if is_lasting else []

    def _advise(self, timeline: Timeline) -> None:
        """Speak if other options would have paid in two windows in a row."""
        gain = None if self._has_said else self._gain(timeline)
        before, self._would_gain = self._would_gain, bool(gain)
        if gain and before:
            self._has_said = True
            self._say(f"this job's machines are now and then late. {gain_of_auto(gain)}")
