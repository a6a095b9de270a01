"""Counts the waits of a job's other models in the steps of each model.

With two optimizers, the rounds of one lie in what the other's ``Account`` takes for computation.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import replace

from gossip_hvd.observe.account import COMPUTE, ROUNDS, StepTaken

Part = tuple[str, float, float]
"""An item of ``StepTaken.parts``."""

KEPT = 256
"""The most steps of other models that count in one step."""


class OtherModels:
    """The steps of the other models that have ended since the last step of one model."""

    def __init__(self) -> None:
        self._steps: deque[StepTaken] = deque(maxlen=KEPT)

    def add(self, steps: Iterable[StepTaken]) -> None:
        """Note steps of another model, as its own ``Account`` has them."""
        self._steps.extend(steps)

    def counted_in(self, step: StepTaken) -> StepTaken:
        """Return this step with the parts, waits and work of those steps, and forget them."""
        others = [*self._steps]
        self._steps.clear()
        if not (others and step.whole):
            return step
        busy = [part for other in others for part in other.parts if part[0] != COMPUTE]
        busy.sort(key=lambda part: part[1])
        waits = Counter(step.waits)
        for other in others:
            waits.update(other.waits)
        # Messages that travel while another model waits for its own are not hidden.
        hidden = [step.hidden - sum(other.seconds(ROUNDS) for other in others)]
        hidden += [other.hidden - step.seconds(ROUNDS) for other in others]
        return replace(
            step,
            parts=[piece for part in step.parts for piece in _divided(part, busy)],
            waits=dict(waits),
            work=step.work + sum(other.work for other in others),
            hidden=max(0.0, *hidden),  # They travel at the same time.
        )


def _divided(part: Part, busy: Iterable[Part]) -> Iterator[Part]:
    """Yield the pieces of a part; computation gives way to what the other models did meanwhile."""
    what, begin, end = part
    for name, since, until in busy if what == COMPUTE else ():
        since, until = max(since, begin), min(until, end)
        if since >= until:
            continue
        if since > begin:
            yield COMPUTE, begin, since
        yield name, since, until
        begin = until
    if end > begin:
        yield what, begin, end
