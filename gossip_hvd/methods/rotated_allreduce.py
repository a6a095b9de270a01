"""All-reduce of gradients that are rotated at random and then rounded: for the slowest links.

    for the part of the model that node j sums:   g ← Q_{k+1}((g_j + Σ_{i≠j} Q_k(g_i)) / n)

This is ``rounded_allreduce`` with another Q. After a rotation all values are about equally large,
so few levels fit them well: two bits add less noise than three do without it. The mean has one bit
more, since its error reaches the step whole, while the errors of the nodes partly cancel.

| symbol | here |
|---|---|
| g_i | the node's mean gradient, slot ``"gradients"`` |
| Q_k | ``compression/rotated.py``, with k = ``bits``; never more than 8 |

Cost: (2k + 1¼)(n−1)/n bits for each weight, node and round. Nothing is kept between rounds.

Differs from the paper: blocks of 128 values are rotated, twice, in place of the whole vector once.
The levels are even, zeros stay zero, and the mean is rounded again on its way back.

Reference: Vargaftik et al., "EDEN: Communication-efficient and robust distributed mean estimation
for federated learning", ICML 2022 (arXiv 2108.08842).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from gossip_hvd.methods.contract import State
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce


@registered
@dataclass(frozen=True)
class RotatedAllReduce(RoundedAllReduce):
    """The mean of all nodes' gradients before every step, in as few as two bits for each value.

    Values are rotated first, as in Vargaftik et al., "EDEN", ICML 2022 (arXiv 2108.08842).

    In 2, 3, 4 and 7 bits the relative squared error for normal values is 0.13, 0.038, 0.011 and
    0.0003, where that of ``quantized_allreduce`` is 1.5, 0.18, 0.035 and 0.0004.

    A block that contains zeros spends one bit on their places, which raises the error in 2 bits to
    0.55. Blocks below 2⁻¹⁰⁰ become zero, and float16 values above a third of the maximum can
    overflow. Pieces are padded to whole blocks, which ``plan`` leaves out, so with tiny tensors it
    sends more than ``quantized_allreduce``.

    Attributes:
        bits: of each value of a node's gradient, from 2 to 8; the mean has one more, up to 8.

    Example:
        >>> from gossip_hvd.methods import RotatedAllReduce
        >>> RotatedAllReduce().options()
        {'bits': 2}
    """

    name: ClassVar[str] = "rotated_allreduce"

    bits: int = 2

    def plan(self, state: State, number: int, me: int) -> Round:
        rounded = super().plan(state, number, me)
        there_and_back = int(self.bits), min(int(self.bits) + 1, 8)
        stages = zip(rounded.stages, there_and_back, strict=False)  # One node has no stages.
        return replace(rounded, stages=tuple(replace(s, bits=k, rotated=True) for s, k in stages))
