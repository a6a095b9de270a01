"""Crossover-SGD: every segment of the model meets a random peer of its own, fairly.

    for every segment s:  x_i[s] ← ½ x_i[s] + ½ x_{σ_s(i)}[s]        (after the local step: ATC)

σ_s is a random permutation of the nodes without fixed points, drawn anew for each segment and
each round. So each node sends and receives exactly one model's bytes, usually with different peers.
W_s = ½(I + P_s) is doubly stochastic: mixing does not change the mean over nodes.

| paper and code | here |
|---|---|
| group, root process | node; every local rank sends its share |
| chromosome ``fine`` | ``segments="blocks"`` |
| roulette, Algorithm 2 with its n−2 repair | ``peers="fair"`` |
| ``w/o fair peers`` | ``peers="unfair"`` |

Cost: M bytes for each node and round, one message for each segment (a k-th of that with
``stream=k``, which the paper does not have). With ``uniform`` and ``shift`` a round multiplies the
squared consensus distance by (n−2)/(2(n−1)) in expectation.

Differs from the authors' code: peers are a function of seed, round and segment, so a skipped step
does not change them; sends and receives have buffers of their own; all segments are exchanged at
once, without barriers; every local rank makes the step, so nothing is broadcast afterwards.

Reference: Yeo, Bae, Jeong, Kwon, Oh, "Crossover-SGD: A gossip-based communication in distributed
deep learning for alleviating large mini-batch problem and enhancing scalability", 2020
(arXiv 2012.15198), Concurrency and Computation 2023.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from gossip_hvd.errors import unknown
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.gossip import mixing_round, require_stream
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import Derangement, Fair, Shift, Topology, Unfair

_NEEDS = Needs(linear=True)

PEERS: dict[str, Topology] = {
    "fair": Fair(),
    "uniform": Derangement(),
    "shift": Shift(),
    "unfair": Unfair(),
}


@registered
@dataclass(frozen=True)
class Crossover(Method):
    """Crossover-SGD: in every round each segment of the model is averaged with a random peer.

    x_i[s] ← ½ x_i[s] + ½ x_σ(i)[s] after the local step: Yeo, Bae, Jeong, Kwon, Oh,
    "Crossover-SGD", 2020 (arXiv 2012.15198), with the peers of its Algorithm 2.

    Attributes:
        peers: ``"fair"`` (the authors' roulette), ``"uniform"`` (a uniform random permutation
            without fixed points), ``"shift"`` (a random circular shift: the same expected
            contraction, planned in constant time) or ``"unfair"`` (each node draws its peer
            freely: the paper's ablation, which changes the mean over nodes).
        stream: 1 exchanges every segment in every round; k only every k-th segment, in turn.

    Example:
        >>> from gossip_hvd.methods import Crossover
        >>> method = Crossover(peers="shift")
        >>> state = method.start(nodes=2, segments=3, seed=0)
        >>> [transfer.peer for transfer in method.plan(state, number=0, me=0).stages[0].sends]
        [1, 1, 1]
    """

    name: ClassVar[str] = "crossover"

    peers: str = "fair"
    stream: int = 1

    @property
    def needs(self) -> Needs:
        return _NEEDS

    @property
    def averages_a_pair(self) -> bool:
        return self.linear and self.stream == 1

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if self.peers not in PEERS:
            raise unknown("peers", self.peers, PEERS)
        require_stream(self, self.stream)
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        return mixing_round(PEERS[self.peers], state, number, me, stream=self.stream)
