"""Tells the user once if the weights of an all-reduce that the job has chosen are not finite.

The job goes on, as under Horovod, so its script may go back to an earlier state. The weights are
sampled. A tensor that is infinite from the start, such as a mask before a softmax, may stay so.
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
        model = model_of(self.sampler)
        return self.sampler.chooses_method and bool(model and model.options.nan_policy == "raise")

    def is_due(self) -> bool:  # noqa: D102
        period = PERIOD * self.sampler.weight_spacing
        is_turn = self._infinite is None or self.sampler.rounds % period == period - 1
        return self.sampler.all_reduces and is_turn

    def on_weights(self, sample: Sample) -> None:  # noqa: D102
        rows = dict(zip(sample.names, sample.values, strict=True))
        infinite = {name for name, row in rows.items() if np.isinf(row).any()}
        if self._infinite is None:
            self._infinite = infinite
            if (model := model_of(self.sampler)) and infinite:
                model.factory.evidence.forbid_gossip(f"{min(infinite)!r} has infinite values")
            return
        bad = {name for name, row in rows.items() if np.isnan(row).any()}
        if bad := bad | infinite - self._infinite:
            messages.warn(
                self.topic,
                f"at step {self.sampler.total}, values of {min(bad)!r} are not finite (NaN or "
                "infinite); they may have been for some steps. Look at the data, the loss and the "
                "learning rate.",
                where="rank_0",
            )
            self.sampler.unsubscribe(self)
