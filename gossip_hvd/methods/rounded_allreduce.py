"""All-reduce of gradients that are rounded to a few bits; all nodes step with the same result.

    for the part of the model that node j sums:   g ← Q((g_j + Σ_{i≠j} Q(g_i)) / n)

This is not gossip: every step waits for all nodes. But weights and the optimizer's history stay
equal everywhere, and Q is random and unbiased, so it only adds a little noise to the gradient.

| symbol | here |
|---|---|
| g_i | the node's mean gradient, slot ``"gradients"`` |
| Q | ``compression/scaled.py``, with k = ``bits`` |

Cost: (2k + 1)(n−1)/n bits for each weight, node and round. Nothing is kept between rounds.

Differs from the papers: the random rounding is QSGD's, without its code of variable length. As in
ZeRO++ each part goes straight to its owner, so no value is rounded more than twice. Scales are
powers of two, for 16 values each.

References: Alistarh et al., "QSGD: Communication-efficient SGD via gradient quantization and
encoding", NeurIPS 2017 (arXiv 1610.02132); Wang et al., "ZeRO++", 2023 (arXiv 2306.10209).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.allreduce import AllReduce
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.registry import METHODS, registered


@registered
@dataclass(frozen=True)
class RoundedAllReduce(AllReduce):
    """The mean of all nodes' gradients before every step, in a few bits for each value.

    Values are rounded at random, as in Alistarh et al., "QSGD", NeurIPS 2017 (arXiv 1610.02132).
    ``"quantized_allreduce"`` is another name for it.

    Attributes:
        bits: of each value on the wire, from 2 to 8.

    Example:
        >>> from gossip_hvd.methods import RoundedAllReduce
        >>> RoundedAllReduce(bits=4).writes
        ('gradients',)
    """

    name: ClassVar[str] = "rounded_allreduce"

    bits: int = 7

    @property
    def needs(self) -> Needs:
        return replace(super().needs, averages=(), quantized=True)

    def delayed(self) -> Method:
        """``split_allreduce``; the default of 7 bits becomes its default of 4."""
        if self.name != RoundedAllReduce.name:
            return self
        given = {} if self.bits == RoundedAllReduce.bits else {"bits": self.bits}
        return METHODS["split_allreduce"](**given)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if self.bits not in range(2, 9):
            raise ConfigError(f"{self}: expected a whole number of bits from 2 to 8.")
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        exact = super().plan(state, number, me)
        return replace(exact, stages=tuple(replace(s, bits=int(self.bits)) for s in exact.stages))
