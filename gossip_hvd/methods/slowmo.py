"""SlowMo: periodic exact averages with a momentum of their own, over local SGD, gossip or SGP.

    every H rounds:   x̄ = (1/n) Σ_j y_j
                      u ← β u + (1/γ) (x₀ − x̄)
                      x₀ ← x₀ − α γ u ;   x_i ← x₀

| paper | here |
|---|---|
| base optimizer | the user's, over ``base``: ``"none"`` (local SGD), ``"gossip"``, ``"sgp"``, … |
| τ | ``period`` |
| α, β | ``alpha``, ``beta`` |
| γ_t | the learning rate of each element in that round |
| x_{t,0}, u | arrays ``"slow"``, ``"velocity"`` |

Cost: that of Gossip-PGA. In an exact average, one node sums each part of the model. That node also
makes the slow step of the part, before it sends the result to all. So x₀ and u are needed once in
the whole job (every rank has arrays for its share of the model, and uses 1/n of them).

Differs from the paper: β = 0, α = 1 gives Gossip-PGA bit by bit, as x₀ − αγu is computed as
x̄ + (1 − α)(x₀ − x̄) − αγβu. The optimizer's momentum is kept; ``averaged_momentum`` over this
method averages it. With one node nothing is exchanged and no slow step is made.

Reference: Wang, Tantia, Ballas, Rabbat, "SlowMo: Improving communication-efficient distributed
SGD with slow momentum", ICLR 2020 (arXiv 1910.00643).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.mixing import accumulator, minus
from gossip_hvd.methods.contract import RATE, Method, Slots
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.outer import SLOW, VELOCITY, Outer
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.methods.registry import registered


@registered
@dataclass(frozen=True)
class SlowMo(Outer):
    """SlowMo: an exact average in every ``period``-th round, followed by a step with slow momentum.

    u ← β u + (x₀ − x̄) / γ ; x₀ ← x₀ − α γ u: Wang, Tantia, Ballas, Rabbat, "SlowMo", ICLR 2020
    (arXiv 1910.00643).

    Attributes:
        base: the method of the other rounds, or its name; ``"none"`` is local SGD.
        period: τ, in rounds.
        beta: β, the slow momentum.
        alpha: α, the slow learning rate.

    Example:
        >>> from gossip_hvd.methods import SlowMo
        >>> SlowMo("gossip", period=48).arrays  # x₀ and u
        ('slow', 'velocity')
    """

    name: ClassVar[str] = "slowmo"

    base: str | Method = "none"
    period: float = 48
    beta: float = 0.5
    alpha: float = 1.0

    @property
    def needs(self) -> Needs:
        return replace(super().needs, rate=True)

    def _slow_step(self, slots: Slots) -> None:
        x, x0, u, gamma = slots[WEIGHTS], slots[SLOW], slots[VELOCITY], slots[RATE]
        kind = accumulator(x.dtype).type
        alpha, beta = kind(self.alpha), kind(self.beta)
        behind = minus(x0, x, kind)
        before = beta * u
        x[...] = x + (1 - alpha) * behind - alpha * gamma * before
        np.divide(behind, gamma, out=behind, where=gamma > 0)
        u[...] = before + behind
        x0[...] = x
