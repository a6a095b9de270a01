"""GossipGraD's partners: dissemination by powers of two, and rotation over shuffled orders.

    receive from (r + 2^i) mod n, send to (r - 2^i) mod n,   i = 0 .. ceil(log2 n) - 1, cyclic

`Rotated` repeats a periodic topology with another shuffled order of the nodes in each period, n
orders in turn. So in time each node receives directly from every other.

Cost of a round: one message in each direction, with the model's bytes (twice that with GossipGraD's
momentum).

Differs from the authors' code: any n, not only powers of two (a period has ceil(log2 n) rounds, and
is exact only for powers of two); every node draws the same orders, so none is broadcast.

Reference: Daily, Vishnu, Siegel, Warfel, Amatya, "GossipGraD", arXiv:1803.05880; matex-org's
caffe, `next_diffuse`, `next_cube` and their rotations.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache

from gossip_hvd import seeded_random
from gossip_hvd.topology.contract import (
    Edges,
    Meeting,
    Periodic,
    Segments,
    Topology,
    log2_ceiling,
    one_way,
)


@dataclass(frozen=True)
class Dissemination(Periodic):
    """Receive from node me + 2^i and send to me - 2^i, with weight 1/2; i = round mod ceil(log2 n).

    GossipGraD's partners (Daily et al., 2018, arXiv:1803.05880): `OnePeerExponential` in the other
    direction.

    Attributes:
        stagger: whether segment s is s rounds ahead, so that segments have different peers.

    Example:
        >>> from gossip_hvd.topology import Dissemination
        >>> [Dissemination().peers(0, n=8, seed=0, round=t).receives for t in range(3)]
        [((1, 0.5),), ((2, 0.5),), ((4, 0.5),)]
    """

    stagger: bool = False

    def _at(self, me: int, n: int, place: int) -> Meeting:
        return one_way((me + 2**place) % n, (me - 2**place) % n)

    def _period(self, n: int) -> int:
        return log2_ceiling(n)

    def _exact_after(self, n: int) -> int | None:
        return self._period(n) if n & (n - 1) == 0 else None


@dataclass(frozen=True)
class Rotated(Topology):
    """Another topology, with another random order of the nodes in each of its periods.

    GossipGraD's rotation (Daily et al., 2018, arXiv:1803.05880). Period k uses order k
    modulo n, for all segments.

    Attributes:
        inner: the topology that is repeated; `Dissemination` or `Hypercube` in the paper.

    Example:
        >>> from gossip_hvd.topology import Hypercube, Rotated
        >>> Rotated(Hypercube()).period(8)  # 3 rounds for each of 8 orders
        24
    """

    inner: Periodic = field(default_factory=Dissemination)

    @property
    def segmented(self) -> bool:
        """As the inner topology."""
        return self.inner.segmented

    def _refusal(self, n: int) -> str | None:
        return self.inner._refusal(n)

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        sweep = round // self.inner._period(n) % n
        order, places = _order(n, seed, sweep)
        met = self.inner._plan(places[me], n, seed, round, segments)
        return [Meeting(_renamed(one.receives, order), _renamed(one.sends, order)) for one in met]

    def _period(self, n: int) -> int:
        return self.inner._period(n) * n

    def _exact_after(self, n: int) -> int | None:
        return self.inner._exact_after(n)


def _renamed(edges: Edges, order: list[int]) -> Edges:
    return tuple((order[place], weight) for place, weight in edges)


@lru_cache(maxsize=16)
def _order(n: int, seed: int, sweep: int) -> tuple[list[int], list[int]]:
    """The order of the nodes in this sweep, and each node's place in it."""
    order = seeded_random.permutations(n, seed, sweep, (0,))[0]
    return order.tolist(), order.argsort().tolist()
