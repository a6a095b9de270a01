"""Gossip SGD over any graph: D-PSGD, with one peer, several peers, or a schedule of peers.

    ATC   y_i = x_i − γ d_i ;  x_i ← Σ_j W_ij y_j
    AWC   x_i ← Σ_j W_ij x_j − γ d_i(x_i)

| paper | here |
|---|---|
| W^(k) | ``topology``; its row and column of this node in round k |
| x_i | the node's weights, slot ``"weights"`` |

Cost: M bytes for each node, round and peer, one message for each segment and peer.

Differs from the papers: the one-peer exponential graph is exact after log2 n rounds only where n
is a power of two; any n is allowed and contracts. Momentum stays local. The number of peers may
change with the round (``peers``), and segments may take turns (``stream``).

References: Lian et al., "Can decentralized algorithms outperform centralized algorithms?",
NeurIPS 2017 (D-PSGD); Ying et al., "Exponential graph is provably efficient for decentralized
deep training", NeurIPS 2021 (one-peer exponential).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import ClassVar

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import WEIGHTS, Round, Stage, Transfer
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import (
    TOPOLOGIES,
    KPeerExponential,
    OnePeerExponential,
    Topology,
    named,
)

LOOKED_AT = 2048
"""How many nodes times rounds ``checked`` looks at; more would delay the start of large jobs."""


def topology_of(given: str | Topology) -> Topology:
    """The topology itself, or the one of that name with its default options.

    Raises:
        ConfigError: if the name does not exist, with the most similar that does.
    """
    return given if isinstance(given, Topology) else named(given)


def checked(topology: Topology, nodes: int, seed: int) -> None:
    """Check in a few rounds that the rows and columns of W have the sums that they must have.

    Raises:
        ConfigError: if a sum is wrong, with the round, and the row or column.
    """
    topology.require(nodes)
    rounds = min(topology.period(nodes) or 4, max(1, LOOKED_AT // nodes))
    if nodes < LOOKED_AT or type(topology) not in TOPOLOGIES.values():  # Ours have tests.
        topology.check(nodes, seed, rounds)


def with_peers(topology: Topology, k: int) -> Topology:
    """The topology with ``k`` peers a round.

    Raises:
        ConfigError: if its graph has no such variant.
    """
    if isinstance(topology, OnePeerExponential):
        return topology if k == 1 else KPeerExponential(k, topology.stagger)
    if any(f.name == "k" for f in fields(topology)):  # type: ignore[arg-type]
        return replace(topology, k=k)  # type: ignore[type-var]
    able = ["one_peer_exponential"]
    able += [
        n for n, kind in TOPOLOGIES.items() if "k" in getattr(kind, "__dataclass_fields__", ())
    ]
    raise ConfigError(
        f"peers={k}: {topology} has no variant with so many peers a round; these have: "
        f"{', '.join(able)}."
    )


def mixing_round(
    topology: Topology,
    state: State,
    number: int,
    me: int,
    slots: tuple[str, ...] = (WEIGHTS,),
    stream: int = 1,
    shared: bool = False,
) -> Round:
    """A round of one stage, in which each segment is exchanged with its peers in ``topology``.

    With ``stream=k`` segment s takes part in rounds s, s + k, s + 2k, … These are rounds 0, 1, 2, …
    of its topology, so that no segment misses a part of a schedule that repeats. With ``shared``
    all segments have the peers of segment 0.
    """
    units = range(number % stream, state.segments, stream)
    place, nodes, seed = number // stream, state.nodes, state.seed
    period = topology.period(nodes)
    # Random draws that always give the exact mean have no choice, as between two nodes.
    if period == 1 or (period is None and topology.exact_after(nodes) == 1):
        stage = _lasting_stage(topology, me, nodes, seed, 0, units, slots, shared)
    else:
        stage = _stage(topology, me, nodes, seed, place, units, slots, shared)
    return Round(number, (stage,) if stage.sends or stage.receives else ())


def _stage(
    topology: Topology,
    me: int,
    nodes: int,
    seed: int,
    place: int,
    units: range,
    slots: tuple[str, ...],
    shared: bool,
) -> Stage:
    """Node ``me``'s row and column in round ``place`` of the topology, as transfers."""
    asked = range(1) if shared else units
    meetings = topology.plan(me, nodes, seed, place, asked) * (len(units) if shared else 1)
    pairs = [(slot, *pair) for slot in slots for pair in zip(units, meetings, strict=True)]
    sends = tuple(Transfer(j, unit, w, slot) for slot, unit, met in pairs for j, w in met.sends)
    if all(met.sends is met.receives for met in meetings):
        return Stage(sends, sends)
    return Stage(
        sends,
        tuple(Transfer(j, unit, w, slot) for slot, unit, met in pairs for j, w in met.receives),
    )


# A graph that never changes may have thousands of transfers, so its stage is made only once.
_lasting_stage = lru_cache(maxsize=16)(_stage)


def require_stream(method: Method, stream: int) -> None:
    """Raise ConfigError if ``stream`` is less than 1."""
    if stream < 1:
        raise ConfigError(f"{method}: stream={stream}, expected 1 (every segment) or more turns.")


@dataclass(frozen=True)
class OverGraph(Method):
    """The common part of all methods over a graph: the graph, and its number of peers by round.

    Attributes:
        topology: a name, such as ``"one_peer_exponential"`` or ``"ring"``, or a topology object.
        peers: the number of peers in a round, for graphs that have such variants: one number, or
            numbers by their first rounds, ``{0: 2, 1000: 1}``. None leaves the graph as it is.
    """

    topology: str | Topology = "one_peer_exponential"
    peers: int | Mapping[int, int] | None = None

    allowed: ClassVar[tuple[str, ...]] = ("doubly",)

    @property
    def needs(self) -> Needs:
        return Needs(
            phased=isinstance(self.peers, Mapping) and len(self.peers) > 1,
            segmented=topology_of(self.topology).segmented,
        )

    def topology_at(self, number: int) -> Topology:
        """The graph of round ``number``."""
        given = topology_of(self.topology)
        if self.peers is None:
            return given
        if isinstance(self.peers, int):
            return with_peers(given, self.peers)
        return with_peers(given, self.peers[max(start for start in self.peers if start <= number)])

    def _plan_every(self, period: int, state: State, number: int, me: int) -> Round:
        """Gossip once in a period. The graph counts periods, so none of its rounds is left out."""
        if (number + 1) % period:
            return Round(number)
        plan = mixing_round(self.topology_at(number), state, int(number // period), me)
        return replace(plan, number=number)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        """The first state; checks a few rounds of every graph that will be used."""
        if isinstance(self.peers, Mapping) and 0 not in self.peers:
            raise ConfigError(f"peers={self.peers}: say how many from round 0 on.")
        starts = self.peers if isinstance(self.peers, Mapping) else (0,)
        for number in starts:
            topology = self.topology_at(number)
            if topology.stochastic not in self.allowed:
                raise ConfigError(
                    f"method {self.name!r} cannot use {topology}, which is "
                    f"{topology.stochastic}-stochastic and would not keep the mean: column-"
                    "stochastic graphs need method 'sgp', and method 'crossover' has the "
                    "row-stochastic ablation peers='unfair'."
                )
            if nodes > 1:
                checked(topology, nodes, seed)
        return super().start(nodes, segments, seed)


@registered
@dataclass(frozen=True)
class Gossip(OverGraph):
    """Gossip SGD: x_i ← Σ_j W_ij x_j, with the mixing matrix W of a topology.

    Lian et al., "Can decentralized algorithms outperform centralized algorithms?", NeurIPS 2017
    (arXiv 1705.09056); the default graph is that of Ying et al., NeurIPS 2021 (arXiv 2110.13363).

    Attributes:
        topology: the name of a topology (see ``gossip_hvd.topology.TOPOLOGIES``), or a topology
            object; its W must be doubly stochastic.
        peers: the number of peers in a round, for graphs that have such variants: one number, or
            numbers by their first rounds, ``{0: 2, 1000: 1}``. None leaves the graph as it is.
        stream: 1 exchanges every segment in every round; k only every k-th segment, in turn.

    Example:
        >>> from gossip_hvd.methods import Gossip
        >>> method = Gossip("ring")
        >>> state = method.start(nodes=5, segments=1, seed=0)
        >>> [transfer.peer for transfer in method.plan(state, number=0, me=0).stages[0].sends]
        [4, 1]
    """

    name: ClassVar[str] = "gossip"

    stream: int = 1

    @property
    def needs(self) -> Needs:
        needs = super().needs
        return replace(needs, linear=True, segmented=needs.segmented or self.stream != 1)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        require_stream(self, self.stream)
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        return mixing_round(self.topology_at(number), state, number, me, stream=self.stream)
