"""Finds out whether a Horovod script's backward pass runs collectives of ``torch.distributed``.

PyTorch's ``SyncBatchNorm`` and tensor parallelism do. Horovod launches from a thread of its own, so
ranks would order its operations and those differently, and two NCCL communicators can deadlock on
that. No gradient is reduced during the first pass, which therefore shows it in time.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from gossip_hvd.torch.core.operations import compat
from gossip_hvd.torch.core.reduction.host_library import devices_of


class OtherGroups:
    """Counts the collectives of all process groups on the GPU of these parameters, if any."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        one_each = {p.device: p for p in parameters}.values()
        self._device = next((p.device for p in one_each if devices_of([p]).gpus), None)
        self._before: int | None = None

    def begin_pass(self) -> None:
        """The first gradient of a backward pass has come."""
        self._before = None if self._device is None else compat.collectives_begun(self._device)

    def have_run(self) -> bool:
        """At the end of that pass: return whether a collective has begun since."""
        before, self._before = self._before, None
        if before is None or self._device is None:
            return False
        return compat.collectives_begun(self._device) != before
