"""EquiTopo's one-peer graphs: one random distance for all nodes; contraction independent of n.

    OD-EquiDyn:  W = (1 - eta) I + eta [ (1/n) I + ((n-1)/n) P^d ],   d uniform in 1 .. n-1
    OU-EquiDyn:  the same with a matching that pairs i with i + d in place of P^d

| paper | here |
|---|---|
| eta | `eta` |
| u or p, the shared distance | `d` |
| s, the random starting node | `start` |

Cost of a round: one message in each direction, with the model's bytes.

Differs from the authors' code: the matching comes from a closed formula (`_partner`) instead of a
greedy scan of all nodes.

Reference: Song, Li, Jin, Shi, Yan, Yin, Yuan, "Communication-efficient topologies for
decentralized learning with O(1) consensus rate", NeurIPS 2022, arXiv:2210.07881, Algorithms 3
and 4.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossip_hvd import seeded_random
from gossip_hvd.errors import ConfigError
from gossip_hvd.topology.contract import ALONE, Meeting, Segments, Topology, mutual, one_way


@dataclass(frozen=True)
class ODEquiDyn(Topology):
    """OD-EquiDyn, directed: receive from node me - d with weight eta (n-1) / n, for a random d.

    Song et al., "Communication-efficient topologies for decentralized learning with O(1) consensus
    rate", NeurIPS 2022, arXiv:2210.07881, Algorithm 3.

    Attributes:
        eta: the strength of mixing, in (0, 1]; the authors' runs use 0.53.

    Example:
        >>> from gossip_hvd.topology import ODEquiDyn
        >>> ODEquiDyn(eta=1.0).matrix(4, seed=0, round=0).diagonal().tolist()
        [0.25, 0.25, 0.25, 0.25]
    """

    eta: float = 0.53

    def __post_init__(self) -> None:
        """Refuse an eta outside (0, 1]."""
        _require_eta(self, self.eta)

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        weight = self.eta * (n - 1) / n
        distances = seeded_random.uniform_integers(n - 1, seed, round, segments)[:, 0] + 1
        return [one_way((me - d) % n, (me + d) % n, weight) for d in distances.tolist()]


@dataclass(frozen=True)
class OUEquiDyn(Topology):
    """OU-EquiDyn, undirected: exchanges in pairs at a random distance; some nodes have no partner.

    Song et al., NeurIPS 2022, arXiv:2210.07881, Algorithm 4.

    Attributes:
        eta: the strength of mixing, in (0, 1]; the authors' runs use 0.53.

    Example:
        >>> from gossip_hvd.topology import OUEquiDyn
        >>> w = OUEquiDyn().matrix(6, seed=0, round=0)
        >>> bool((w == w.T).all())
        True
    """

    eta: float = 0.53

    def __post_init__(self) -> None:
        """Refuse an eta outside (0, 1]."""
        _require_eta(self, self.eta)

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        weight = self.eta * (n - 1) / n
        distances = seeded_random.uniform_integers(n - 1, seed, round, segments)[:, 0] + 1
        starts = seeded_random.uniform_integers(n, seed, round, segments, start=1)[:, 0]
        meetings = []
        for d, start in zip(distances.tolist(), starts.tolist(), strict=True):
            peer = _partner(me, n, d, start)
            meetings.append(ALONE if peer is None else mutual(((peer, weight),)))
        return meetings


def _partner(me: int, n: int, d: int, start: int) -> int | None:
    """The partner that the authors' greedy scan from `start` gives this node, or None.

    The scan visits start, start + 1, ... and pairs i with i + d if both are free. Counted from
    `start`, it pairs blocks of a fixed length with the block after: blocks of d while d <= n/2.
    For larger d the first q = n - d nodes pair with the last q; the others, visited later, reach
    backwards by q (d = -q modulo n), which pairs blocks of q among themselves.
    """
    place = (me - start) % n
    if 2 * d <= n:
        first, length, block = 0, n, d
    else:
        q = n - d
        if place < q or place >= d:
            return (me + d) % n if place < q else (me - d) % n
        first, length, block = q, d - q, q
    inside = place - first
    if inside // block % 2:
        return (me - block) % n
    return (me + block) % n if inside + block < length else None


def _require_eta(topology: object, eta: float) -> None:
    if not 0.0 < eta <= 1.0:
        raise ConfigError(f"{topology}: eta must be in (0, 1]")
