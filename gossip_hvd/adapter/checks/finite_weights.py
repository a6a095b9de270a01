"""Tells the user once if the weights of an all-reduce that the job has chosen are not finite.

The job goes on, as under Horovod, so its script may go back to an earlier state. The weights are
sampled. A tensor that is infinite from the start, such as a mask before a softmax, may stay so.

A gradient that is not finite need not harm a weight, since the script may skip its step. So the
weights decide whether to warn, and the gradients only name the step.
"""

from __future__ import annotations

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import PERIOD, Values
from gossip_hvd.auto.sampling.samples import Sample


class FiniteWeights(Check):
    """Runs on every rank; under an all-reduce they all find the same."""

    topic, reads, may_rest = "finite weights", Values.WEIGHTS, True

    def start(self) -> bool:  # noqa: D102
        self._infinite: set[str] | None = None  # at the first look
        self._finite_at = 0  # the reductions at the last look
        model = model_of(self.sampler)
        return self.sampler.chooses_method and bool(model and model.options.nan_policy == "raise")

    def is_due(self) -> bool:  # noqa: D102
        period = PERIOD * self.sampler.weight_spacing
        is_turn = self._infinite is None or self.sampler.rounds % period == period - 1
        return self.sampler.all_reduces and is_turn

    def on_weights(self, sample: Sample) -> None:  # noqa: D102
        rows = dict(zip(sample.names, sample.values, strict=True))
        infinite = {name for name, row in rows.items() if np.isinf(row).any()}
        if (model := model_of(self.sampler)) is None:
            return
        first, self._finite_at = max(1, self._finite_at), model.engine.reductions
        if self._infinite is None:
            self._infinite = infinite
            if infinite:
                model.factory.evidence.forbid_gossip(f"{min(infinite)!r} has infinite values")
            return
        bad = {name for name, row in rows.items() if np.isnan(row).any()}
        if bad := bad | infinite - self._infinite:
            when = f"one of steps {first} to {self._finite_at}"
            if (began := model.engine.not_finite.began) >= first:
                when = f"the gradients of step {began}"
            messages.warn(
                self.topic,
                f"values of {min(bad)!r} are not finite (NaN or infinite), which began with "
                f"{when}. Look at the data, the loss and the learning rate.",
                where="rank_0",
            )
            self.sampler.unsubscribe(self)
