"""All-reduce SGD, the baseline: every rank steps with the mean gradient of all.

    g_i ← (1/n) Σ_j g_j ;  x_i ← x_i − γ d(g_i)

| paper | here |
|---|---|
| g_i | the node's mean gradient, slot ``"gradients"`` |

Cost: 2M(n−1)/n bytes for each node and round; the step waits for them.

Differs from Horovod: gradients are summed in double precision, in two stages (to the node that owns
a part, and from it) instead of a ring's 2(n−1).

Reference: Sergeev, Del Balso, "Horovod: fast and easy distributed deep learning in TensorFlow",
2018 (arXiv 1802.05799).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

from gossip_hvd.methods.contract import Method, Moment, State
from gossip_hvd.methods.needs import NO_GOSSIP, Needs
from gossip_hvd.methods.plan import GRADIENTS, Round, exact_mean
from gossip_hvd.methods.registry import registered

_NEEDS = replace(NO_GOSSIP, timings=("atc",), writes=(GRADIENTS,), averages=(GRADIENTS,))


@registered
@dataclass(frozen=True)
class AllReduce(Method):
    """The exact mean of all nodes' gradients before every step: the baseline.

    g_i ← (1/n) Σ_j g_j, as in Sergeev, Del Balso, "Horovod: fast and easy distributed deep learning
    in TensorFlow", 2018 (arXiv 1802.05799). With ``horovod_scope="world"`` Horovod does the whole
    reduction, over all ranks at once; the result is the same within rounding.

    Example:
        >>> from gossip_hvd.methods import AllReduce
        >>> AllReduce().writes
        ('gradients',)
    """

    name: ClassVar[str] = "allreduce"

    @property
    def needs(self) -> Needs:
        """The step needs the result, so nothing can be applied later."""
        return _NEEDS

    @property
    def by_horovod(self) -> bool:
        return self.name == AllReduce.name

    def when(self, number: int) -> Moment:
        return "reduction"

    def plan(self, state: State, number: int, me: int) -> Round:
        return exact_mean(number, me, state.nodes, GRADIENTS)
