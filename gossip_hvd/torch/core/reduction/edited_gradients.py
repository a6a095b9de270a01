"""Keeps ``backward_passes_per_step`` from changing a DDP script that edits gradients, or clips.

DDP averages in every backward pass outside ``no_sync``, so a script may edit the mean before a step
of any length. With the option, a step of fewer passes, as at the end of an epoch, is averaged only
inside ``step``, after the edit. Nothing announces such a step. So if its first step shows that the
script edits, ``method="auto"`` averages in every pass, as DDP does. Other jobs are warned.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from gossip_hvd import messages
from gossip_hvd.adapter.model import Model
from gossip_hvd.job.batches.sample_weight import sample_weight_of

REMEDY = "Leave that option out, and run all passes of a step but its last within model.no_sync()."


class EditedGradients:
    """Notices that gradients change between the last backward pass and the step."""

    def __init__(self, model: Model) -> None:
        self._model, self._is_first_step = model, True
        self._versions: list[tuple[int, int]] | None = None

    def backward_ended(self, parameters: Iterable[torch.Tensor]) -> None:
        """Note the gradients as the script gets them."""
        self._versions = _versions_of(parameters)

    def must_reduce_every_pass(self, parameters: Iterable[torch.Tensor], *, is_short: bool) -> bool:
        """Before a step: return whether the option must be given up; all ranks answer alike."""
        model, noted, is_first = self._model, self._versions, self._is_first_step
        self._versions, self._is_first_step = None, False
        if noted is None or noted == _versions_of(parameters):
            return False
        current, all_reduces = model.session, model.method.needs.replicated
        if is_short and (current.world.size if all_reduces else len(current.node_ranks)) > 1:
            messages.warn(
                f"edited before the average: {model.number}",
                "a step had fewer backward passes than backward_passes_per_step, so the script has "
                "clipped or changed each rank's own gradient, where DDP gives it their mean. "
                f"{REMEDY}",
                where="job",
            )
        # Only where all ranks have had the same gradient is it sure that all have edited it.
        is_common = is_first and all_reduces and not is_short
        has_equal_passes = not sample_weight_of(current).accumulation_differs
        if not (model.options.is_auto_method and is_common and has_equal_passes):
            return False
        if current.world.size > 1:
            messages.warn(
                f"every pass averages: {model.number}",
                "the script clips or changes gradients before optimizer.step(), and a step with "
                "fewer passes than backward_passes_per_step would do so before their average. So "
                f"every backward pass averages, as under DDP, which sends more bytes. {REMEDY}",
                where="job",
            )
        return True


def _versions_of(parameters: Iterable[torch.Tensor]) -> list[tuple[int, int]]:
    return [(id(p.grad), p.grad._version) for p in parameters if p.grad is not None]
