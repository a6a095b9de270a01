"""Gives the samples of a node's steps to ``lr_correction``, and warns of what they cannot tell."""

from __future__ import annotations

import numpy as np

from gossip_hvd import messages
from gossip_hvd.adapter.model import model_of
from gossip_hvd.auto.findings import CLIPPING, Finding
from gossip_hvd.auto.sampling.sampler import Subscriber, Values
from gossip_hvd.auto.sampling.samples import Floats, Probe
from gossip_hvd.engine.lr_correction.history import History, applied_multiples, measure_history
from gossip_hvd.engine.lr_correction.sample import (
    NO_SAMPLE,
    is_bent,
    pack_sample,
    relative_step_size,
)

DOUBTS = 3
"""So many measurements in a row must leave the same question open for a warning."""


class Corrector(Subscriber):
    """Runs on the first rank of each node, and offers its samples to the engine's exchange."""

    topic, reads = "lr_correction", Values.STEP
    guards_gossip = True
    _doubts = 0

    def start(self) -> bool:  # noqa: D102
        model = model_of(self.sampler)
        return bool(model and model.traits.corrects_lr) and self.sampler.speaks_for_node

    def is_due(self) -> bool:  # noqa: D102
        engine = self.sampler.engine
        return bool(engine and engine.lr_correction and engine.lr_correction.wants_sample)

    def on_sample(self, probe: Probe) -> None:  # noqa: D102
        if (engine := self.sampler.engine) and (exchange := engine.lr_correction):
            sample = NO_SAMPLE
            if probe.responses:
                sample = self._packed(probe, exchange.factor, is_limited=exchange.is_limited)
            exchange.offer(sample)
        probe.trial = None  # It holds the optimizer.

    def _packed(self, probe: Probe, factor: float, *, is_limited: bool) -> bytes:
        """Return the node's message about a step that was taken with this factor."""
        rows = probe.rows()
        if not np.isfinite(rows).all():
            return NO_SAMPLE
        gradient, used, update, weights = rows
        history = self._history(probe, used)
        was_linear = np.array([response.is_linear for response in probe.responses])
        factors = np.where(was_linear & ~was_linear.all(), 1.0, factor)[:, None]
        uncorrected = update / factors
        p = 1.0 - was_linear
        doubt = ""
        if history is not None:
            p = np.where(np.isfinite(history.normalization), history.normalization, p)
            if not was_linear.all() and (p[was_linear] > 0.5).any():
                doubt = "the optimizer treats them otherwise than a new one does"
        if history is not None and not probe.trial_has_stepped and (p < 1).any():
            multiples = applied_multiples(history, uncorrected, weights, probe.epsilons)
            if not p.any() and np.isnan(multiples).any():
                doubt = "the optimizer's step of their values depends on other values"
            used = used * np.nan_to_num(multiples, nan=1.0)[:, None]
        if not p.any() and is_bent(gradient, used):
            doubt = "their gradients are clipped or scaled, and not by one number for each tensor"
        self._note_doubt(doubt)
        step = relative_step_size(uncorrected, weights) if is_limited else 0.0
        return pack_sample(
            gradient, used, update, probe.sizes, probe.responses, history, relative_step=step
        )

    def _history(self, probe: Probe, used: Floats) -> History | None:
        if probe.trial is None:
            return None
        try:
            return measure_history(probe.trial, used, is_included=probe.trial_has_stepped)
        except Exception as error:  # The class is the user's, and may need more than a sample.
            messages.debug(f"lr_correction cannot measure the optimizer's history: {error!r}")
            return None

    def _note_doubt(self, doubt: str) -> None:
        self._doubts = self._doubts + 1 if doubt else 0
        if self._doubts != DOUBTS:
            return
        cause = f"it cannot tell how far all-reduce would move some parameters: {doubt}"
        if not self.sampler.forbid_gossip(Finding(CLIPPING, self.sampler.total, cause)):
            messages.warn(
                f"lr_correction cannot tell: {self.sampler.number}",
                "lr_correction cannot tell how far all-reduce would move some parameters, since "
                f"{doubt}. They keep your learning rate, so their steps may be up to "
                f"{len(self.sampler.session.cluster.nodes) ** 0.5:.1f} times shorter than with "
                'Horovod. recipe="accurate" in place of your method needs no correction.',
                where="job",
            )

    def on_error(self, error: Exception) -> None:  # noqa: D102
        if not self.sampler.chooses_method:  # That stops gossiping.
            text = f"lr_correction measures no more, since it got {error!r}."
            messages.warn(self.topic, text, where="job")
