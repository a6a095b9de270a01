"""The rule by which ``run --same-batch`` takes the sparse recipe in place of the default.

That recipe changes the training most. So it needs machines that divide the same batches, and a link
on which even the all-reduce in 4 bits would keep every step waiting long.
"""

from __future__ import annotations

from gossip_hvd.auto.choices import FEW
from gossip_hvd.auto.rule import LONG_WAIT

QUANTIZED_BYTES = 4.5 / 8
"""Of a value in the 4-bit all-reduce, with its part of a block's scale."""

SHORTEST_TRANSFER = 0.1
"""Seconds of that all-reduce below which no step counts as waiting long."""


def needs_sparse_recipe(transfer: float, compute: float, machines: int) -> bool:
    """Return whether to take it, given the seconds of that all-reduce and of a divided step."""
    return machines <= FEW and transfer > max(SHORTEST_TRANSFER, LONG_WAIT * compute)
