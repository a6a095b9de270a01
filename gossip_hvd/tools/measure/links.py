"""Measures the links between all pairs of nodes and inside a node, and finds the slow ones."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate

import numpy as np
from numpy.typing import NDArray

from gossip_hvd.quantities import figure
from gossip_hvd.tools.measure.team import Team
from gossip_hvd.transport import FAR

FIRST = 1 << 18
"""Bytes of the first exchange, which only tells how many bytes the next ones need."""

SECONDS, TRIALS = 0.15, 3
"""How long one measurement of a rate takes, and how many there are; their median counts."""

SLOW_START = 5
"""Exchanges that find the size of a measurement on a link with latency; two on any other."""

LARGEST = 1 << 26
"""Bytes that a rank sends at once, at most; it has memory for twice as many."""

PINGS = 10
"""Round trips of a small message; half of their median is the latency."""

ROUNDS = 64
"""Rounds of pairs, at most: with more nodes than this, each node measures with so many others."""

ALONE = 8
"""Pairs that are also measured while all others are silent, at most."""

SLOW = 0.75
"""A node or link with less than this part of the usual rate is reported."""


@dataclass(frozen=True)
class LinkSpeeds:
    """What was measured.

    Attributes:
        rates: bytes per second from node i to node j, while as many pairs as possible exchange in
            both directions; shape (nodes, nodes), NaN if not measured.
        latencies: seconds of a small message between two nodes, likewise.
        alone: the rate that a pair has while all others are silent, as a multiple of its rate
            above; the median of some pairs.
        inside: bytes per second and seconds between two ranks of one node, or of one machine of a
            site; None if each has one rank.
    """

    rates: NDArray[np.float64]
    latencies: NDArray[np.float64]
    alone: float
    inside: tuple[float, float] | None

    @property
    def bandwidth(self) -> float:
        """The rate of a usual node: the median over nodes of the median over its partners."""
        return float(np.median(np.nanmedian(self.rates, axis=1)))

    @property
    def slowest(self) -> float:
        """The rate of the slowest node with its usual partner; it limits a ring."""
        known = self.rates[np.isfinite(self.rates).any(axis=1)]
        return float(np.nanmedian(known, axis=1).min())

    @property
    def latency(self) -> float:
        """The median latency between nodes."""
        return float(np.nanmedian(self.latencies))

    @property
    def farthest(self) -> float:
        """The longest latency between nodes."""
        return float(np.nanmax(self.latencies))


def measure_links(team: Team) -> LinkSpeeds:
    """Measure all links; every rank calls it and has the same result."""
    rounds = matchings(len(team.cluster.nodes))[:ROUNDS]
    rates, latencies = _pairs(team, rounds)
    alone = _alone(team, rounds[0], rates, latencies)
    return LinkSpeeds(rates, latencies, alone, _inside(team.of_machines))


def measure_sites(team: Team) -> LinkSpeeds:
    """The same for the links between the machines of each site, in the order of ``of_machines``."""
    sizes = [len(site) for site in team.cluster.machines]
    rounds: list[dict[int, int]] = [{} for _ in matchings(max(sizes))[:ROUNDS]]
    for first, size in zip(accumulate(sizes, initial=0), sizes, strict=False):
        for met, of_site in zip(rounds, matchings(size), strict=False):
            met |= {first + a: first + b for a, b in of_site.items()}
    return LinkSpeeds(*_pairs(team.of_machines, rounds), 1.0, None)


def at_once(team: Team, pairs: Sequence[tuple[int, int]]) -> float:
    """The sum of the rates of some pairs of nodes, each way, while all others are silent."""
    met = {a: b for pair in pairs for a, b in (pair, pair[::-1])}
    return float(_received(team, met, 0.0).sum()) / 2


def _pairs(
    team: Team, rounds: Sequence[dict[int, int]]
) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """The rates and the latencies of all pairs that meet in these rounds."""
    rates, latencies = np.zeros((2, len(team.cluster.nodes), len(team.cluster.nodes)))
    for met in rounds:
        latency = _latency(team, team.partner(met.get(team.node)))
        rates[list(met.values()), list(met)] = _received(team, met, latency)[list(met)]
        if team.node in met and team.index == 0:
            latencies[met[team.node], team.node] = latency
    team.world.reduce(latencies, "SUM", "the latencies of links")
    for table in (rates, latencies):
        table[table == 0] = np.nan
    return rates, latencies


def _received(team: Team, met: dict[int, int], latency: float) -> NDArray[np.float64]:
    """Bytes per second that each node receives from its partner; 0 for a node that rests."""
    rates = np.zeros(len(team.cluster.nodes))
    rates[team.node] = _rate(team, team.partner(met.get(team.node)), latency)
    if not team.cluster.machines:
        team.world.reduce(rates, "SUM", "the rates of links")
        return rates
    # On a shared uplink the ranks that are done early leave their part to the slowest one.
    seconds = np.divide(1, rates, out=np.zeros_like(rates), where=rates > 0)
    team.world.reduce(seconds, "MAX", "the rates of uplinks")
    sizes = team.cluster.node_sizes
    for node, mate in met.items():
        rates[node] = min(sizes[node], sizes[mate]) / seconds[node]
    return rates


def _latency(team: Team, peer: int | None) -> float:
    """Seconds of a small message from a peer; 0 without a peer."""
    team.world.barrier("a measurement")
    # Two exchanges make a round trip, whichever of the two ranks is ahead.
    trips = [team.exchange(peer, 8) + team.exchange(peer, 8) for _ in range(PINGS)]
    return float(np.median(trips)) / 2


def _rate(team: Team, peer: int | None, latency: float = 0.0) -> float:
    """Bytes per second that this rank receives from a peer, without the latency; 0 for no peer."""
    nbytes, round_trip = FIRST, team.wire.round_trip
    wanted = max(SECONDS, 8 * round_trip)
    for _ in range(SLOW_START if round_trip >= FAR else 2):
        seconds = team.longest(team.exchange(peer, nbytes))
        nbytes = int(min(LARGEST, max(FIRST, nbytes / max(seconds, 1e-6) * wanted)))
    # Links with a limit let a burst pass after a pause. The first exchange uses it up.
    every = [team.exchange(peer, nbytes) for _ in range(1 + TRIALS)]
    seconds = float(np.mean(every) if team.cluster.machines else np.median(every[1:]))
    return nbytes / max(seconds - latency, seconds / 8) if peer is not None else 0.0


def _alone(
    team: Team, met: dict[int, int], rates: NDArray[np.float64], latencies: NDArray[np.float64]
) -> float:
    """How much faster some pairs are while all others are silent."""
    found = []
    for a, b in [pair for pair in met.items() if pair[0] < pair[1]][:ALONE]:
        found.append(_received(team, {a: b, b: a}, float(latencies[a, b]))[b] / rates[a, b])
    return float(np.median(found))


def _inside(team: Team) -> tuple[float, float] | None:
    """The rate and the latency between two ranks of a node, while all such pairs exchange."""
    mate = team.index ^ 1
    ranks = team.cluster.nodes[team.node]
    peer = ranks[mate] if mate < len(ranks) else None
    latency, rate = _latency(team, peer), _rate(team, peer)
    values = np.array([latency, rate])
    team.world.reduce(values, "MAX", "the links inside nodes")
    return (float(values[1]), float(values[0])) if values[1] else None


def matchings(nodes: int) -> list[dict[int, int]]:
    """Rounds of disjoint pairs in which each node meets each other node exactly once.

    One place stays, and the others move on by one in each round. If the number of nodes is odd, one
    node rests in each round.

    Returns:
        For each round the partner of each node that has one.

    Example:
        >>> from gossip_hvd.tools.measure.links import matchings
        >>> matchings(4)[0]
        {0: 3, 3: 0, 1: 2, 2: 1}
    """
    size = nodes + nodes % 2
    rounds = []
    for turn in range(size - 1):
        places = [0, *(1 + (place + turn) % (size - 1) for place in range(size - 1))]
        pairs = ((places[k], places[-1 - k]) for k in range(size // 2))
        met = [pair for pair in pairs if max(pair) < nodes]
        rounds.append({a: b for pair in met for a, b in (pair, pair[::-1])})
    return rounds


def findings(rates: NDArray[np.float64], names: Sequence[str]) -> list[str]:
    """Sentences about nodes and links that are slower than the others.

    Args:
        rates: bytes per second from node i to node j, shape (nodes, nodes); NaN if not measured.
        names: of the nodes.

    Returns:
        Nothing if all are alike. With two nodes there is nothing to compare.

    Example:
        >>> import numpy as np
        >>> from gossip_hvd.tools.measure.links import findings
        >>> rates = np.full((3, 3), 100e6)
        >>> rates[1, :] = rates[:, 1] = 50e6
        >>> findings(rates, ["a", "b", "c"])
        ['b sends 50 MB/s and receives 50 MB/s; the usual rate is 100 MB/s.']
    """
    nodes = len(rates)
    if nodes < 3:
        return []
    known = np.where(np.eye(nodes, dtype=bool) | np.isnan(rates), 0.0, rates)
    # A slow node has no fast partner; a fast node has some partner that is fast.
    sends, receives = known.max(axis=1), known.max(axis=0)
    usual = float(np.median(np.minimum(sends, receives)))
    found = [
        f"{names[i]} sends {_mb(sends[i])} and receives {_mb(receives[i])}; the usual rate is "
        f"{_mb(usual)}."
        for i in range(nodes)
        if min(sends[i], receives[i]) < SLOW * usual
    ]
    expected = np.minimum(sends[:, None], receives[None, :])
    found += [
        f"From {names[i]} to {names[j]} only {_mb(known[i, j])} pass; each of them reaches "
        f"{_mb(expected[i, j])} with others."
        for i, j in np.argwhere((known > 0) & (known < SLOW * expected)).tolist()
    ]
    return found


def _mb(rate: float) -> str:
    return f"{figure(rate / 1e6, 3)} MB/s"
