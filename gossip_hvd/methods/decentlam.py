"""DecentLaM: momentum of the gossip gradient, so that momentum adds nothing to the disagreement.

    send  x_j − γ g_j
    g̃_i = (1/γ) [ x_i − Σ_j W_ij (x_j − γ g_j) ]  =  g_i − (1/γ) Σ_j w_ij (y_j − y_i),  y = x − γ g
    m_i ← β m_i + g̃_i ;   x_i ← x_i − γ m_i

The round runs after the node's reduction and replaces the gradient by g̃; the optimizer, SGD with
momentum, does the rest. Σ g̃ = Σ g, so the mean over nodes follows plain SGD with momentum.

| paper | here |
|---|---|
| g̃ | what the round makes of slot ``"gradients"`` |
| γ | the learning rate of each element + ``damping`` |
| m, β | the optimizer's own |

Cost: M bytes for each peer, as gossip after the step; no memory.

Differs from the paper: ``damping`` ν puts γ + ν for γ in the first two lines, because g̃ contains
the disagreement divided by γ and a falling learning rate would let it grow (a fork of the
authors' method uses ν = 0.01); 0, the default, is the paper. Where γ + ν = 0 the gradient stays
as it is. The optimizer adds its weight decay after mixing. The theory needs a fixed, positive
definite W; for graphs that change with the round the method is a heuristic.

Reference: Yuan, Chen, Huang, Zhang, Pan, Xu, Yin, "DecentLaM: Decentralized momentum SGD for
large-batch deep training", ICCV 2021 (arXiv 2104.11981).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.mixing import Array, combine
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import RATE, Arrival, Moment, Slots, State
from gossip_hvd.methods.gossip import OverGraph, mixing_round
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import Topology


@registered
@dataclass(frozen=True)
class DecentLaM(OverGraph):
    """DecentLaM: gossip that changes the gradient, and so the weights through the momentum.

    g̃_i = (1/γ) [x_i − Σ_j W_ij (x_j − γ g_j)]: Yuan, Chen, Huang, Zhang, Pan, Xu, Yin, "DecentLaM",
    ICCV 2021 (arXiv 2104.11981). It works with SGD.

    Attributes:
        topology: as in ``Gossip``; the theory needs a fixed graph.
        peers: as in ``Gossip``.
        damping: ν, added to the learning rate γ inside g̃; 0 is the paper.

    Example:
        >>> from gossip_hvd.methods import DecentLaM
        >>> DecentLaM("ring").when(0)  # its rounds run between the reduction and the step
        'reduction'
    """

    name: ClassVar[str] = "decentlam"

    topology: str | Topology = "ring"
    damping: float = 0.0

    @property
    def needs(self) -> Needs:
        """The step needs the result; weights are read because y contains them."""
        return replace(
            super().needs,
            timings=("atc",),
            writes=(GRADIENTS,),
            reads=(WEIGHTS,),
            optimizers=("SGD",),
            rate=True,
            no_scaler=True,
            early_rate=True,
            late=False,
        )

    def when(self, number: int) -> Moment:
        return "reduction"

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if self.damping < 0:
            raise ConfigError(f"{self}: damping is 0 or more.")
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        return mixing_round(self.topology_at(number), state, number, me, (GRADIENTS,))

    def message(
        self, state: State, number: int, slot: str, unit: int, slots: Slots
    ) -> Array | None:
        """The values of y = x − γ g."""
        if slot != GRADIENTS:
            return None
        y: Array = slots[WEIGHTS] - self._gamma(slots) * slots[GRADIENTS]
        return y

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """The equation's right side: g ← g − (1/γ) Σ_j w_ij (y_j − y_i)."""
        if arrival.slot != GRADIENTS or arrival.stage.rule != "mix":
            super().apply(state, arrival, slots)
            return
        g, gamma = slots[GRADIENTS], self._gamma(slots)
        pull = np.zeros_like(g)
        combine(pull, arrival.sent, arrival.received, arrival.weights, out=pull)
        np.divide(pull, gamma, out=pull, where=gamma > 0, casting="same_kind")
        np.subtract(g, pull, out=g, where=gamma > 0)

    def _gamma(self, slots: Slots) -> Array:
        rate = slots[RATE]
        gamma: Array = rate + rate.dtype.type(self.damping) if self.damping else rate
        return gamma
