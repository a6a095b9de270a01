"""Which slots travel in 8 bits or less, and what Adam's second moment needs if it does.

``"int4"`` names the width of the weights; an optimizer's history then travels in 16 bits.
``"int4+int8"`` also names that of the history.

All values of a row are rounded by the same amount, and Adam's step is m/√v. So where v is smaller
than its rounding, the step would be noise divided by almost nothing. Therefore a second moment is
raised to the step of its row's lattice, which acts like a larger ε. The mean over nodes stays exact
for momenta, and for second moments above that step.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.buffer.residues import HEAD, ROW, WIDTHS, rows_of
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE, WEIGHTS

NARROW = {name: {WEIGHTS: name} for name in WIDTHS} | {
    f"{weights}+{history}": {WEIGHTS: weights, MOMENTUM: history, VARIANCE: history}
    for weights in WIDTHS
    for history in WIDTHS
}
"""For each narrow wire, the names of its slots' widths."""


def narrow_slots(wire_dtype: str | None) -> Mapping[str, str]:
    """The slots that have 8 bits or less on this wire, and the names of their widths."""
    return NARROW.get(wire_dtype or "", {})


def wire_of(slot: str, wire_dtype: str | None) -> str | None:
    """How one slot travels on this wire."""
    narrow = narrow_slots(wire_dtype)
    return narrow.get(slot, "bfloat16") if narrow else wire_dtype


def coarsest(messages: Iterable[Bytes], size: int) -> Array:
    """For each row of ``size`` values, the largest step of these messages; 0 if none rounds it."""
    steps = [one[: rows_of(size) * HEAD.itemsize].view(HEAD)["step"] for one in messages]
    found: Array = np.max(steps, axis=0, where=np.isfinite(steps), initial=0)
    return found


def raise_to(variance: Array, steps: Array) -> None:
    """Let no second moment be smaller than the step of its row."""
    least = np.repeat(steps.astype(variance.dtype), ROW)[: variance.size]
    np.maximum(variance, least, out=variance)
