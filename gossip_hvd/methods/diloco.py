"""DiLoCo: nodes train alone for H steps; their mean movement is the gradient of an outer optimizer.

    every H rounds:   Δ = θ − (1/n) Σ_j x_j
                      b ← μ b + Δ
                      θ ← θ − η (Δ + μ b) ;   x_i ← θ          (Nesterov's momentum)

| paper | here |
|---|---|
| inner optimizer, AdamW | the user's; its history stays local |
| H | ``period`` |
| outer learning rate η, outer momentum μ | ``outer_rate``, ``outer_momentum`` |
| θ, b | arrays ``"slow"``, ``"velocity"`` |

Cost: 2M(n−1)/n bytes in one of H rounds; memory as for SlowMo.

Only the node that sums a part needs its θ and b. In a fault-tolerant job the others keep them too,
without more bytes: they get the next θ anyway, and solve the last line for b.

Differs from the paper: weights are averaged, not their differences from θ, which is the same; the
rounds between may gossip (``base``). With one node no outer step is made.

Reference: Douillard et al., "DiLoCo: Distributed low-communication training of language models",
2023 (arXiv 2311.08105).
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from gossip_hvd.buffer.mixing import accumulator, minus
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method, Slots, State
from gossip_hvd.methods.outer import SLOW, VELOCITY, Outer
from gossip_hvd.methods.over import Silent
from gossip_hvd.methods.plan import WEIGHTS
from gossip_hvd.methods.registry import registered


@registered
@dataclass(frozen=True)
class DiLoCo(Outer):
    """DiLoCo: local steps, and in every ``period``-th round an outer step with Nesterov's momentum.

    Δ = θ − x̄ ; b ← μ b + Δ ; θ ← θ − η (Δ + μ b): Douillard et al., "DiLoCo", 2023
    (arXiv 2311.08105).

    Attributes:
        base: the method of the other rounds, or its name; ``"none"`` is the paper.
        period: H, in rounds.
        outer_rate: η, more than 0.
        outer_momentum: μ, at least 0 and less than 1.

    Example:
        >>> from gossip_hvd.methods import DiLoCo
        >>> DiLoCo(period=500)
        DiLoCo(base='none', period=500, outer_rate=0.7, outer_momentum=0.9)
    """

    name: ClassVar[str] = "diloco"

    base: str | Method = "none"
    period: float = 100
    outer_rate: float = 0.7
    outer_momentum: float = 0.9

    def start(self, nodes: int, segments: int, seed: int) -> State:
        require_outer_step(self, self.outer_rate, self.outer_momentum)
        return super().start(nodes, segments, seed)

    @property
    def surviving(self) -> tuple[str, ...]:
        """θ and b, unless the rounds between exchange something."""
        return (SLOW, VELOCITY) if isinstance(self.inner, Silent) else ()

    def replicate(self, slots: Slots) -> None:
        """From θ − θ' = η ((1 + μ) b' − μ b); an error of rounding shrinks by half or more."""
        x, theta, b = slots[WEIGHTS], slots[SLOW], slots[VELOCITY]
        wide = accumulator(x.dtype).type
        eta, mu = wide(self.outer_rate), wide(self.outer_momentum)
        b[...] = (minus(theta, x, wide) / eta + mu * b) / (1 + mu)
        theta[...] = x

    def _slow_step(self, slots: Slots) -> None:
        outer_step(slots, self.outer_rate, self.outer_momentum)


def require_outer_step(method: Method, rate: float, momentum: float) -> None:
    """Raise ConfigError unless η and μ make a step of Nesterov's method."""
    if not (0 < rate < math.inf and 0 <= momentum < 1):
        raise ConfigError(f"{method}: expected outer_rate > 0 and 0 ≤ outer_momentum < 1.")


def outer_step(slots: Slots, rate: float, momentum: float) -> None:
    """Replace the mean in the weights by the next θ."""
    x, theta, b = slots[WEIGHTS], slots[SLOW], slots[VELOCITY]
    wide = accumulator(x.dtype).type
    eta, mu = wide(rate), wide(momentum)
    delta = minus(theta, x, wide)
    b[...] = mu * b + delta
    x[...] = theta - eta * (delta + mu * b)
    theta[...] = x
