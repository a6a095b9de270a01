"""Finds masks and collectives of a PyTorch script, with which the job must not gossip."""

from __future__ import annotations

from gossip_hvd.adapter.model import Model
from gossip_hvd.auto.sampling.samples import is_sampled
from gossip_hvd.job.collective_count import CAUSE, begin_count, end_count
from gossip_hvd.torch.core.checks.masks import masks_among, untrained_beside
from gossip_hvd.torch.core.checks.observers import TorchCheck


class Masks(TorchCheck):
    """Forbids gossip for a pruned model: nodes would choose their next masks differently."""

    topic, guards_gossip, may_rest = "masks", True, True

    def start(self) -> bool:  # noqa: D102
        return self.sampler.chooses_method and not self.sampler.rank

    def on_reduction(self) -> None:  # noqa: D102
        if is_sampled(self.sampler.count):
            names = self.seen.parameters.names
            if masks := masks_among(untrained_beside(names), {p.shape for p in names}):
                self.seen.model.factory.evidence.forbid_gossip(
                    f"the model has the mask {min(masks)!r}"
                )
                self.sampler.unsubscribe(self)


class StepCollectives:
    """Forbids gossip if the script calls a collective between backward and the end of its step."""

    def __init__(self, model: Model) -> None:
        self._model, self._before = model, (-1, 0)

    def backward_ended(self) -> None:
        """Note that the script has the averaged gradients."""
        model, self._before = self._model, (-1, 0)
        may_gossip = (
            model.options.is_auto_method and not model.factory.evidence.known.forbids_gossip
        )
        if may_gossip and not (model.had_empty_round or model.engine.alone):
            self._before = model.session.operations.steps, begin_count(model.session)

    def stepped(self) -> None:
        """Note that the optimizer has stepped; another model's reduction meanwhile says nothing."""
        current, (reductions, count), self._before = self._model.session, self._before, (-1, 0)
        if reductions == current.operations.steps and end_count(current, count):
            self._model.factory.evidence.forbid_gossip(CAUSE)
