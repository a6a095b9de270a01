"""NoLoCo: nodes train alone for H steps, then average in random pairs and make an outer step.

    in every H-th round, with j the node's random partner:

        x̄ = ½ (x_i + x_j)
        δ_i ← α δ_i + β (x̄ − φ_i)
        φ_i ← φ_i + δ_i ;   x_i ← φ_i

| paper and code | here |
|---|---|
| θ, fast weights | the node's weights x, slot ``"weights"`` |
| φ, slow weights | array ``"outer_weights"`` |
| δ, outer momentum | array ``"outer_momentum"`` |
| α, ``outer_momentum``; β, ``outer_lr`` | ``alpha``, ``beta`` |
| ``number_of_local_steps`` | ``period`` |

Cost: M bytes for each node in one of H rounds, one message for each segment; memory for two more
models on each node.

The paper writes δ_i ← α δ_i + β mean(θ − φ) − γ (φ_i − mean(φ)), with both means over the pair, so
two models are sent. The authors' code has γ = β. Then the sum is β (mean(θ) − φ_i), as above, and θ
is enough: half of the bytes.

Differs from the authors' code: always γ = β; each segment of the model has a partner of its own;
for an odd number of nodes, each node receives from one node and sends to another, so that no node
is left out. Only the outer step is implemented: the paper also sends activations through random
pipeline stages.

Reference: Kolehmainen, Blagoev, Donaghy, Ersoy, Nies, "NoLoCo: No-all-reduce low communication
training method for large models", 2025 (arXiv 2506.10911).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from gossip_hvd.buffer.mixing import accumulator, minus
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Arrival, Method, Slots, State
from gossip_hvd.methods.gossip import mixing_round
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import WEIGHTS, Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import Derangement, RandomMatching

OUTER, MOMENTUM = "outer_weights", "outer_momentum"


@registered
@dataclass(frozen=True)
class NoLoCo(Method):
    """NoLoCo: local steps, and in every ``period``-th round an outer step with a random partner.

    δ_i ← α δ_i + β (½ (x_i + x_j) − φ_i) ; φ_i ← φ_i + δ_i ; x_i ← φ_i: Kolehmainen et al.,
    "NoLoCo", 2025 (arXiv 2506.10911), with γ = β as in the authors' code.

    Attributes:
        period: H, in rounds; the authors' runs use 50.
        alpha: α, the outer momentum, at least 0 and less than 1.
        beta: β, the outer learning rate, more than 0.

    Example:
        >>> from gossip_hvd.methods import NoLoCo
        >>> method = NoLoCo(period=3)
        >>> state = method.start(nodes=4, segments=1, seed=0)
        >>> [len(method.plan(state, number, me=0).stages) for number in range(6)]
        [0, 0, 1, 0, 0, 1]
    """

    name: ClassVar[str] = "noloco"

    period: int = 50
    alpha: float = 0.5
    beta: float = 0.7

    @property
    def needs(self) -> Needs:
        return Needs(arrays=(OUTER, MOMENTUM), hooks=("begin",))

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if self.period < 1 or not 0 <= self.alpha < 1 or self.beta <= 0:
            raise ConfigError(f"{self}: expected period ≥ 1, 0 ≤ alpha < 1 and beta > 0.")
        return super().start(nodes, segments, seed)

    def begin(self, state: State, number: int, slots: Slots) -> None:
        """Before the first round, φ is the model itself."""
        slots[OUTER][...] = slots[WEIGHTS]

    def plan(self, state: State, number: int, me: int) -> Round:
        if (number + 1) % self.period:
            return Round(number)
        partners = Derangement() if state.nodes % 2 else RandomMatching()
        return mixing_round(partners, state, number, me)

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """The mean of the pair, then the outer step; an exact average replaces φ too."""
        super().apply(state, arrival, slots)
        if arrival.slot != WEIGHTS:
            return
        x, outer, momentum = slots[WEIGHTS], slots[OUTER], slots[MOMENTUM]
        if arrival.stage.rule == "mix":
            wide = accumulator(x.dtype).type
            gradient = minus(x, outer, wide)
            momentum[...] = wide(self.alpha) * momentum + wide(self.beta) * gradient
            x[...] = outer + momentum
        outer[...] = x
