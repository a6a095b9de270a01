"""Mutual exchanges in pairs: alternating ring, random matching, bipartite exponential graph.

In every round each node exchanges with at most one other, x_i, x_j <- 1/2 (x_i + x_j), so W is
symmetric. A node without a partner keeps its values.

Cost of a round: one message in each direction, with the model's bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from gossip_hvd import seeded_random
from gossip_hvd.topology.contract import (
    ALONE,
    Meeting,
    Periodic,
    Segments,
    Topology,
    log2_ceiling,
    mutual,
)


@dataclass(frozen=True)
class OnePeerRing(Periodic):
    """Exchange with the left neighbour in one round, and with the right one in the next.

    For an even number of nodes the two rounds alternate. For an odd number the pairs move by one
    node in each round, and one node has no partner; each node is that one once in n rounds.

    Example:
        >>> from gossip_hvd.topology import OnePeerRing
        >>> [OnePeerRing().peers(0, n=4, seed=0, round=t).receives for t in range(2)]
        [((1, 0.5),), ((3, 0.5),)]
    """

    def _at(self, me: int, n: int, place: int) -> Meeting:
        partner = (me - place) % n ^ 1
        return mutual((((partner + place) % n, 0.5),)) if partner < n else ALONE

    def _period(self, n: int) -> int:
        return 1 if n == 2 else 2 if n % 2 == 0 else n

    def _exact_after(self, n: int) -> int | None:
        return {2: 1, 4: 2}.get(n)


@dataclass(frozen=True)
class RandomMatching(Topology):
    """Uniformly random pairs, new for every round and segment.

    With an odd number of nodes, one node has no partner.

    Example:
        >>> from gossip_hvd.topology import RandomMatching
        >>> [len(RandomMatching().peers(i, n=6, seed=0, round=0).receives) for i in range(6)]
        [1, 1, 1, 1, 1, 1]
    """

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        order = shuffled_orders(n, seed, round, segments)
        partners = (order == me).argmax(axis=1) ^ 1
        return [
            mutual(((int(order[row, place]), 0.5),)) if place < n else ALONE
            for row, place in enumerate(partners.tolist())
        ]

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class BipartiteExponential(Periodic):
    """Even nodes exchange with odd nodes at the distances 1, -1, 3, -3, 5, -5, 9, -9, ...

    The even node e exchanges with e + d, the odd node o with o - d. Each distance d modulo n is
    used once in a period. The number of nodes must be even.

    Reference: the dynamic bipartite exponential graph in SGP's code (Assran et al., ICML 2019),
    used there for D-PSGD and AD-PSGD. Differs from it: there a node sends to +d and receives from
    -d, and the parity only orders the calls; here the two nodes of a pair exchange, as in AD-PSGD.

    Example:
        >>> from gossip_hvd.topology import BipartiteExponential
        >>> [BipartiteExponential().peers(0, n=8, seed=0, round=t).receives for t in range(3)]
        [((1, 0.5),), ((7, 0.5),), ((3, 0.5),)]
    """

    def _refusal(self, n: int) -> str | None:
        if n % 2 == 0:
            return None
        return f"{n} nodes are an odd number, and even nodes meet odd ones; use RandomMatching"

    def _at(self, me: int, n: int, place: int) -> Meeting:
        distance = _odd_distances(n)[place]
        return mutual((((me + (-distance if me % 2 else distance)) % n, 0.5),))

    def _period(self, n: int) -> int:
        return len(_odd_distances(n))

    def _exact_after(self, n: int) -> int | None:
        # Found by multiplying out; no other even n up to 64 is exact within three periods.
        return {2: 1, 4: 2, 8: 3, 16: 5}.get(n)


@lru_cache(maxsize=64)
def _odd_distances(n: int) -> tuple[int, ...]:
    """1, -1, 3, -3, 5, -5, 9, -9, ... modulo n, each once."""
    reach = [1] + [1 + 2**i for i in range(1, log2_ceiling(n))]
    return tuple(dict.fromkeys(sign * d % n for d in reach for sign in (1, -1)))


@lru_cache(maxsize=16)
def shuffled_orders(n: int, seed: int, round: int, segments: Segments) -> seeded_random.Integers:
    """A random order of the nodes for each segment: shape (segments, n)."""
    order = seeded_random.permutations(n, seed, round, segments)
    order.flags.writeable = False
    return order
