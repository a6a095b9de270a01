"""Warns a job without ``lr_correction`` if its steps are much shorter than all-reduce's.

Rank 0 computes the option's factor from the values that ``shared_updates.py`` collects, so this
check sends nothing itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from gossip_hvd.adapter.checks.sampling import Floats
from gossip_hvd.adapter.checks.shared_updates import GRADIENT, UPDATE, USED, Probe
from gossip_hvd.lr_correction.factor import updated_factor
from gossip_hvd.lr_correction.sample import pack_sample

NOTABLE = 1.3
"""A larger factor is reported."""

EARLIEST_WARNING = 24
"""The first step by which the factor is an average of several samples, and has nearly settled."""


class ShortSteps:
    """Follows the factor on rank 0.

    Args:
        warn: takes a topic and a text, and warns of each topic once in the job.

    Attributes:
        own_probe: this rank's latest, which describes the sampled tensors of all nodes.
    """

    def __init__(self, warn: Callable[[str, str], None]) -> None:
        self._warn = warn
        self._factor: float | None = None
        self.own_probe: Probe | None = None

    def add_sample(self, step: int, samples: Floats, shares: Sequence[float]) -> None:
        """Take one step's values by node, parameter and row, and warn if need be."""
        own = self.own_probe
        if own is None or len(own.responses) != samples.shape[1]:
            return
        messages = [
            pack_sample(node[:, GRADIENT], node[:, USED], node[:, UPDATE], own.sizes, own.responses)
            for node in samples
        ]
        self._factor = updated_factor(self._factor, messages, shares)
        if step < EARLIEST_WARNING or (self._factor or 1) <= NOTABLE:
            return
        is_linear = all(response.is_linear for response in own.responses)
        cause = "clipped more" if is_linear else "noisier, and the optimizer divides by its size"
        self._warn(
            "short steps",
            f"weight updates are {self._factor:.1f} times smaller than with Horovod at this "
            f"learning rate, because a node's gradient is {cause}. Pass lr_correction=True to "
            "correct that, or lr_correction=False if you have tuned the rate under gossip.",
        )
