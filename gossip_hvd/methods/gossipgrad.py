"""GossipGraD: dissemination or hypercube partners that rotate, weights and momentum averaged.

    v_i ← ½ (v_i + v_j) ,  x_i ← ½ (x_i + x_j)        j the partner of round k

    dissemination:  receive from r + 2^i, send to r − 2^i (mod n),  i = k mod ⌈log2 n⌉
    hypercube:      exchange with r XOR 2^i
    rotation:       after each ⌈log2 n⌉ rounds the next of n shuffled orders of the nodes

| paper, authors' code (matex-org caffe) | here |
|---|---|
| diffuse, cube | ``partners="dissemination"``, ``"hypercube"`` |
| p communicators of shuffled ranks (GPU9, CPU12) | ``rotate=True`` |
| tag 1234, parameters; tag 2345, history | slots ``"weights"``; ``"momentum"``, ``"variance"`` |
| post at on_begin, complete at the next on_begin | ``timing="awc"`` |

Cost: M bytes for each node, round and slot: 2M with SGD's momentum, 3M with Adam.

Differs from the authors' code: any number of nodes (there powers of two; in a hypercube a node
whose partner does not exist rests). Late exchanges are merged in difference form from a copy. There
the model itself is the send buffer, and ½x + ½x_recv with an older x halves the step. Orders are a
function of seed and round. A variance that is merged late stays at zero or above.

The paper's abstract speaks of gradients: ``payload="gradients"`` averages them with the partner
before the local step, as torchdistx does. Then nothing brings the weights together: each node sums
other mixtures of gradients, and the replicas drift apart. This option exists to show this effect.

Reference: Daily, Vishnu, Siegel, Warfel, Amatya, "GossipGraD: Scalable deep learning using gossip
communication based asynchronous gradient descent", 2018 (arXiv 1803.05880).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar

from gossip_hvd.errors import unknown
from gossip_hvd.methods.contract import Method, Moment, State
from gossip_hvd.methods.gossip import checked, mixing_round
from gossip_hvd.methods.momentum import History
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import GRADIENTS, WEIGHTS, Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import Dissemination, Hypercube, Rotated, Topology

PARTNERS = {"dissemination": Dissemination(), "hypercube": Hypercube(skip=True)}
PAYLOADS = ("weights+momentum", "weights", "gradients")


@registered
@dataclass(frozen=True)
class GossipGraD(History, Method):
    """GossipGraD: weights and momentum are averaged with one partner a round; partners rotate.

    Daily, Vishnu, Siegel, Warfel, Amatya, "GossipGraD: Scalable deep learning using gossip
    communication based asynchronous gradient descent", 2018 (arXiv 1803.05880).

    Attributes:
        partners: ``"dissemination"`` or ``"hypercube"``.
        rotate: whether the order of the nodes changes after each ⌈log2 n⌉ rounds.
        payload: ``"weights+momentum"`` (the authors' code), ``"weights"``, or ``"gradients"``
            (the paper's abstract; replicas drift apart).
        optimizer: the name of the optimizer whose momentum is averaged; ``DistributedOptimizer``
            sets it.

    Example:
        >>> from gossip_hvd.methods import GossipGraD
        >>> GossipGraD(optimizer="Adam").writes
        ('weights', 'momentum', 'variance')
    """

    name: ClassVar[str] = "gossipgrad"

    partners: str = "dissemination"
    rotate: bool = True
    payload: str = "weights+momentum"

    @property
    def topology(self) -> Topology:
        """The partners of every round."""
        inner = PARTNERS[self.partners]
        return Rotated(inner) if self.rotate else inner

    @property
    def needs(self) -> Needs:
        """What is exchanged is written; averaged gradients are needed before the step."""
        return self._needs_of_payload

    @cached_property
    def _needs_of_payload(self) -> Needs:
        plain = Needs(linear=True, segmented=False)
        if self.payload == "gradients":
            return replace(plain, timings=("atc",), writes=(GRADIENTS,), no_scaler=True, late=False)
        if self.payload == "weights":
            return plain
        return replace(plain, writes=(WEIGHTS, *self.history), optimizers=super().needs.optimizers)

    def when(self, number: int) -> Moment:
        """Gradients are exchanged before the local step, weights after it."""
        return "reduction" if self.payload == "gradients" else "step"

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if self.partners not in PARTNERS:
            raise unknown("partners", self.partners, PARTNERS)
        if self.payload not in PAYLOADS:
            raise unknown("payload", self.payload, PAYLOADS)
        if nodes > 1:
            checked(self.topology, nodes, seed)
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        return mixing_round(self.topology, state, number, me, self.writes)
