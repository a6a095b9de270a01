"""Crossover-SGD's peers: one random source a segment, drawn fairly, shifted, or freely.

Each node receives a segment from one node and sends it to another,

    x_i[s] <- 1/2 x_i[s] + 1/2 x_src(i)[s],    W_s = (I + P_s) / 2,

with a new random P_s for every round and segment s. If src is a permutation without fixed points
(`Fair`, `Derangement`, `Shift`), W_s is doubly stochastic and does not change the mean over nodes.
`Unfair` is the paper's ablation "without fair peer selection", which changes it.

| paper, authors' code | here |
|---|---|
| dest[i], the node that node i receives from | `sources[i]` |
| roulette | the order in which `sources` is drawn |

Cost of a round: one message in each direction for each segment, in all the model's bytes.

With a uniform derangement or a random shift, a round multiplies the squared disagreement by
(n-2) / (2 (n-1)) in expectation, because each other node is met with equal probability.

Reference: Yeo, Bae, Jeong, Kwon, Oh, "Crossover-SGD", arXiv:2012.15198, Algorithm 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from gossip_hvd import seeded_random
from gossip_hvd.topology.contract import Meeting, Segments, Topology, one_way


@dataclass(frozen=True)
class Fair(Topology):
    """Crossover-SGD's fair random peers: each node receives from one node and sends to another.

    The roulette of Yeo et al., 2020 (arXiv:2012.15198), Algorithm 2: node 0, 1, ... in turn draws
    one of the sources that are still free, except itself; node n-2 takes n-1 if that is still free
    (as in the authors' code, not in the printed algorithm: otherwise only itself may be left for
    the last node). The result has no fixed points, but is not uniform: late nodes meet each other
    more often.

    Differs from the authors' code: it has no loop over n draws. It draws a uniform permutation, and
    if node i has drawn itself, swaps with a random later place. The distribution is the same; a
    test compares the probability of every result.

    Example:
        >>> from gossip_hvd.topology import Fair
        >>> [Fair().peers(0, n=2, seed=0, round=t).receives for t in range(2)]
        [((1, 0.5),), ((1, 0.5),)]
    """

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        return _own(fair_sources(n, seed, round, segments), me)

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class Derangement(Topology):
    """A uniform random derangement: all permutations without fixed points are equally likely.

    Example:
        >>> from gossip_hvd.topology import Derangement
        >>> Derangement().matrix(5, seed=0, round=0).diagonal().tolist()
        [0.5, 0.5, 0.5, 0.5, 0.5]
    """

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        return _own(derangement_sources(n, seed, round, segments), me)

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class Shift(Topology):
    """A random circular shift: all nodes receive from the same distance d, uniform in 1 .. n-1.

    The expected contraction is that of `Derangement`, but a plan needs only one random number for
    each segment, for any number of nodes.

    Example:
        >>> from gossip_hvd.topology import Shift
        >>> len(Shift().plan(0, n=1000, seed=0, round=0, segments=16))
        16
    """

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        distances = shift_distances(n, seed, round, segments)
        return [one_way((me - d) % n, (me + d) % n) for d in distances]

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class Unfair(Topology):
    """Each node receives from a random other node; several nodes may draw the same one.

    Only the rows of W sum to one: a node may send to several nodes or to none, and the mean over
    nodes changes. The ablation of Yeo et al., 2020 (arXiv:2012.15198).

    Example:
        >>> from gossip_hvd.topology import Unfair
        >>> Unfair().matrix(5, seed=0, round=0).sum(axis=1).tolist()
        [1.0, 1.0, 1.0, 1.0, 1.0]
    """

    stochastic = "row"

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        sources = free_choices(n, seed, round, segments)
        receivers = _takers(sources, me)
        return [
            Meeting(((source, 0.5),), tuple((peer, 0.5) for peer in peers))
            for source, peers in zip(sources[:, me].tolist(), receivers, strict=True)
        ]

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


@dataclass(frozen=True)
class RandomPush(Topology):
    """Each node sends half of its values to a random other node: `Unfair` with arrows reversed.

    Only the columns of W sum to one, so it needs push-sum (method `sgp`). Kempe, Dobra, Gehrke,
    "Gossip-based computation of aggregate information", FOCS 2003, Protocol Push-Sum.

    Example:
        >>> from gossip_hvd.topology import RandomPush
        >>> RandomPush().matrix(5, seed=0, round=0).sum(axis=0).tolist()
        [1.0, 1.0, 1.0, 1.0, 1.0]
    """

    stochastic = "column"

    def _plan(self, me: int, n: int, seed: int, round: int, segments: Segments) -> list[Meeting]:
        targets = free_choices(n, seed, round, segments)
        senders = _takers(targets, me)
        return [
            Meeting(tuple((peer, 0.5) for peer in peers), ((target, 0.5),))
            for target, peers in zip(targets[:, me].tolist(), senders, strict=True)
        ]

    def _exact_after(self, n: int) -> int | None:
        return 1 if n == 2 else None


def _own(sources: seeded_random.Integers, me: int) -> list[Meeting]:
    """One node's row and column of (I + P) / 2, for each segment's permutation."""
    destinations = (sources == me).argmax(axis=1)
    return [
        one_way(source, destination)
        for source, destination in zip(sources[:, me].tolist(), destinations.tolist(), strict=True)
    ]


def _takers(choices: seeded_random.Integers, me: int) -> list[list[int]]:
    """For each segment the nodes that chose `me`."""
    takers: list[list[int]] = [[] for _ in choices]
    places, nodes = np.nonzero(choices == me)
    for place, node in zip(places.tolist(), nodes.tolist(), strict=True):
        takers[place].append(node)
    return takers


# Cached, because the simulator plans one round for many nodes in one process.
@lru_cache(maxsize=16)
def fair_sources(n: int, seed: int, round: int, segments: Segments) -> seeded_random.Integers:
    """The node from which each node receives, by the roulette of `Fair`: shape (segments, n)."""
    sources = seeded_random.permutations(n, seed, round, segments)
    places, nodes = np.nonzero(sources == np.arange(n))
    # A repair undoes fixed points and makes none, so those found now, in order, are all.
    for place, node in zip(places.tolist(), nodes.tolist(), strict=True):
        if node < n - 1 and sources[place, node] == node:
            again = seeded_random.uniform_integer(
                n - 1 - node, seed, round, segments[place], n + node
            )
            _swap(sources, place, node, node + 1 + again)
    for place in np.flatnonzero(sources[:, n - 1] == n - 1).tolist():
        _swap(sources, place, n - 2, n - 1)
    sources.flags.writeable = False
    return sources


@lru_cache(maxsize=16)
def shift_distances(n: int, seed: int, round: int, segments: Segments) -> list[int]:
    """The distance from which all nodes receive, for each segment."""
    distances: list[int] = (
        seeded_random.uniform_integers(n - 1, seed, round, segments)[:, 0] + 1
    ).tolist()
    return distances


@lru_cache(maxsize=16)
def derangement_sources(
    n: int, seed: int, round: int, segments: Segments
) -> seeded_random.Integers:
    """The node from which each node receives, by a uniform derangement: shape (segments, n)."""
    sources = seeded_random.derangements(n, seed, round, segments)
    sources.flags.writeable = False
    return sources


@lru_cache(maxsize=16)
def free_choices(n: int, seed: int, round: int, segments: Segments) -> seeded_random.Integers:
    """One random other node for each node: shape (segments, n)."""
    distances = seeded_random.uniform_integers(n - 1, seed, round, segments, n) + 1
    choices: seeded_random.Integers = (np.arange(n) + distances) % n
    choices.flags.writeable = False
    return choices


def _swap(sources: seeded_random.Integers, place: int, a: int, b: int) -> None:
    kept = int(sources[place, a])
    sources[place, a] = sources[place, b]
    sources[place, b] = kept
