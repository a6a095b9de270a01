"""Under ``same_batch``, makes a batch that a module skips count as it does on one machine."""

from __future__ import annotations

from typing import Any

import torch

from gossip_hvd import messages
from gossip_hvd.anywhere.data.same_batch import SameBatch
from gossip_hvd.anywhere.data.skipped_batches import (
    is_skipped_anywhere,
    warn_of_partial_skip,
    warn_of_zero_loss,
    whole_batches,
)
from gossip_hvd.anywhere.data.step_weights import OwnPass, Step, pairs_passes
from gossip_hvd.anywhere.trainers.lightning.returns_none import may_return_none
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.batches.step_division import NAME

ACCUMULATION = "accumulate_grad_batches"


class Skipping:
    """Follows the passes of one rank during ``fit``.

    Args:
        trainer: this rank's.
        same_batch: divides its steps.
    """

    def __init__(self, trainer: Any, same_batch: SameBatch) -> None:
        self._trainer = trainer
        self._same_batch = same_batch
        module = trainer.lightning_module
        self._is_automatic = module.automatic_optimization  # Otherwise None skips nothing.
        same_batch.may_skip = self._is_automatic and may_return_none(type(module), "training_step")

    def passes_to_run(self, step: Step) -> list[OwnPass]:
        """Return this rank's passes, without the batches of None that other machines do not have.

        Lightning neither clears the gradients nor steps for such a batch, so another pass must.

        Raises:
            ConfigError: if none is left for the step that the other machines make.
        """
        if len(step.parts) == 1 or pairs_passes(self._same_batch.division):
            return step.own
        kept = [own for own in step.own if own.batch is not None or own.is_repeated]
        if not kept:
            raise ConfigError(
                "the training loader has yielded None for all of this machine's batches of a step, "
                f"so with {NAME} it cannot make that step with the other machines. Let "
                "training_step return None instead."
            )
        skipped = {own.number for own in step.own} - {own.number for own in kept}
        if skipped and step.divides_rows:
            remedy = f"To avoid that, {whole_batches(ACCUMULATION, len(step.parts))}."
            warn_of_partial_skip("the loader has yielded None for this machine's rows", remedy)
        elif skipped & {0, step.passes - 1}:
            messages.warn(
                "loader skipped a batch",
                "Warning: the training loader has yielded None for the first or last batch of a "
                "step. The plain program then keeps the gradients of the step before, or drops "
                f"the whole step; with {NAME}, the step is made with its other batches.",
                once=True,
            )
        return kept

    def agree_on(self, output: Any, step: Step, own: OwnPass) -> Any:
        """Return what Lightning is to take for the result of ``training_step``."""
        if step.votes_on_skips:
            return None if is_skipped_anywhere(step.machine, output is None) else output
        if output is not None or not self._is_automatic or len(step.parts) == 1:
            return output
        self._same_batch.may_skip = True
        if own.is_repeated:  # The other machines have the same rows.
            return None
        if step.divides_rows:
            remedy = f"To avoid that, {whole_batches(ACCUMULATION, len(step.parts))}."
            if pairs_passes(self._same_batch.division):
                remedy = (
                    "After the next step, the machines will skip such batches together. They do so "
                    "from the start if training_step itself has the statement 'return None'."
                )
            warn_of_partial_skip("training_step has returned None for this machine's rows", remedy)
        has_scaler = getattr(self._trainer.precision_plugin, "scaler", None) is not None
        return (
            self._zero_loss(step, own)
            if has_scaler and own is self.passes_to_run(step)[-1]
            else None
        )

    def _zero_loss(self, step: Step, own: OwnPass) -> torch.Tensor:
        """With a loss scaler, Lightning makes no step after None, but the other machines do."""
        if own.number == step.passes - 1 and not step.divides_rows:
            messages.warn(
                "skipped last batch",
                "Warning: training_step has returned None for the last batch of a step. With a "
                f"loss scaler, the plain program then drops the whole step; with {NAME}, the "
                "step is made with its other batches.",
                once=True,
            )
        trained = (p for p in self._trainer.lightning_module.parameters() if p.requires_grad)
        return torch.stack([p.reshape(-1)[:0].sum().float() for p in trained]).sum()

    def note_backward(self, loss: torch.Tensor, step: Step, own: OwnPass) -> None:
        """A backward pass begins; a module that optimizes manually skips by leaving it out."""
        if not step.divides_rows:
            return
        if not self._is_automatic:
            self._same_batch.backward_passes += 1
        elif not (own.is_repeated or self._same_batch.may_skip):
            warn_of_zero_loss(loss, ACCUMULATION, len(step.parts))
