"""Ends a job that chooses its method if its weights are not finite, also while it all-reduces.

Gossip looks at every weight that it mixes. An all-reduce sends none, so they are sampled. A tensor
that is infinite from the start, such as a mask before a softmax, may stay so.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from gossip_hvd.adapter.model import Model, model_of
from gossip_hvd.auto.sampling.check import Check
from gossip_hvd.auto.sampling.sampler import PERIOD, Values
from gossip_hvd.auto.sampling.samples import Sample
from gossip_hvd.errors import NotFiniteError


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
        if (bad := bad | infinite - self._infinite) and (model := model_of(self.sampler)):
            model.at_next_reduction[self.topic] = partial(_refuse, min(bad))


def _refuse(name: str, model: Model) -> None:
    """Raise in the step itself, since an error of a check only ends that check."""
    raise NotFiniteError(
        f"rank {model.session.world.rank}, round {model.engine.number}: values of "
        f"{name!r} are not finite (NaN or infinite). Look at the data, the loss and the "
        "learning rate; nan_policy='ignore' does not look."
    )
