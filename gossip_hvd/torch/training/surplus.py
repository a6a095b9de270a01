"""Warns of loops that exchange more than was meant: several rounds a step, or DDP beside gossip."""

from __future__ import annotations

import gc
import logging
from collections.abc import Mapping

import torch
from torch import distributed
from torch.nn.parallel import DistributedDataParallel

log = logging.getLogger("gossip_hvd")

HABIT = 3
"""So many steps in a row with several rounds each are the loop's way, not skipped steps."""


class Surplus:
    """Looks at the steps of one optimizer, on the rank that warns; says each thing once.

    Args:
        names: of the parameters that are trained.

    Attributes:
        rounds: that have become due since the last step.
    """

    def __init__(self, names: Mapping[torch.Tensor, str]) -> None:
        self._names, self._first, self._in_a_row = names, True, 0
        self.rounds = 0

    def stepped(self) -> None:
        """The optimizer has stepped."""
        if self._first:  # Trainers wrap the model after they have been given the optimizer.
            self._first = False
            _warn_of_ddp(self._names)
        rounds, self.rounds = self.rounds, 0
        if self._in_a_row == HABIT:
            return
        self._in_a_row = self._in_a_row + 1 if rounds > 1 else 0
        if self._in_a_row == HABIT:
            log.warning(
                "gossip_hvd: %(n)d backward passes for one optimizer.step() make %(n)d rounds, so "
                "a step sends %(n)d times the bytes. To accumulate gradients, pass "
                "backward_passes_per_step=%(n)d to DistributedOptimizer; or run the passes that "
                "need no exchange within optimizer.gossip.no_sync().",
                {"n": rounds},
            )


def _warn_of_ddp(names: Mapping[torch.Tensor, str]) -> None:
    if not (distributed.is_available() and distributed.is_initialized()):
        return
    # Nothing leads from a parameter to the modules that hold it.
    for wrapper in gc.get_objects():
        if not issubclass(type(wrapper), DistributedDataParallel):
            continue
        name = next((names[p] for p in wrapper.parameters() if p in names), None)
        if name is not None and wrapper.process_group.size() > 1:
            log.warning(
                "gossip_hvd: two libraries average at once: %r lies in a DistributedDataParallel, "
                "which all-reduces every gradient over %d ranks, so gossip saves nothing. A "
                "trainer that has made this wrapper (transformers.Trainer and Accelerate do under "
                "mpirun) also divides the data among the ranks, again if you have divided it. "
                "Train the model without the wrapper; for trainers see docs/drop_in.md.",
                name,
                wrapper.process_group.size(),
            )
            return
