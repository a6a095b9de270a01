"""Stochastic gradient push: gossip over any directed graph; a weight per node removes the bias.

    x_i ← x_i − γ d_i(z_i)
    x_i ← Σ_j p_ij x_j ,   w_i ← Σ_j p_ij w_j ,   z_i = x_i / w_i            (w_i = 1 at the start)

Only the columns of P must sum to one: a node decides what it gives, not what it gets. The model
holds z, and z is sent; the node's weight w, here called its mass, is sent with it as the note. With
s_ij = p_ij w_j, the mass that j gives to i, the second line reads

    w_i⁺ = w_i − Σ_j s_ji + Σ_j s_ij ,   z_i⁺ = (1/w_i⁺) [ (w_i − Σ_j s_ji) z_i + Σ_j s_ij z_j ]

| paper | here |
|---|---|
| x_i, the biased weights | w_i · weights; the slot holds them only during the local step |
| z_i | slot ``"weights"`` |
| w_i, ps-weight | ``PushSumState.mass`` |
| p_ij | ``topology``'s columns |
| τ of overlap SGP | ``timing="awc"``, ``staleness=τ − 1``: one exchange at a time |

Cost: M bytes for each node, round and peer, one message for each segment, and one small note.

Σ w_i = n holds exactly after any number of rounds: masses are multiples of 2⁻⁴⁰, the shares that a
node gives are rounded down to such a multiple, and it keeps the rest. The mass in a message counts
with its sender until both sides have merged the exchange, so the checkpoint of a drained engine is
complete.

Differs from the authors' code: all segments use one graph in a round, as there, but they are sent
in separate messages; on regular graphs the mass is sent although it stays 1; no process or thread
holds a second copy of the model. With overlap, a local step is divided by the mass at the time of
that step.

Reference: Assran, Loizou, Ballas, Rabbat, "Stochastic gradient push for distributed deep
learning", ICML 2019 (arXiv 1811.10792).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.contract import Arrival, Context, MixingFactors, Slots, State
from gossip_hvd.methods.gossip import OverGraph, mixing_round
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import WEIGHTS, Round
from gossip_hvd.methods.registry import registered
from gossip_hvd.topology import Topology

GRAIN = 2.0**40
"""Masses are multiples of 1 / GRAIN; sums of them up to 2¹³ nodes are exact in double precision."""


def given(weight: float, mass: float) -> float:
    """The mass that a node of ``mass`` gives with this weight, the same number at both ends."""
    return math.floor(weight * mass * GRAIN) / GRAIN


@dataclass(frozen=True)
class PushSumState(State):
    """The state of SGP.

    Attributes:
        mass: w of this node.
    """

    mass: float = 1.0


@registered
@dataclass(frozen=True)
class SGP(OverGraph):
    """Stochastic gradient push: gossip over directed and uneven graphs.

    Assran, Loizou, Ballas, Rabbat, "Stochastic gradient push for distributed deep learning", ICML
    2019 (arXiv 1811.10792), Algorithm 1.

    Attributes:
        topology: as in ``Gossip``, but only the columns of W must sum to one.
        peers: as in ``Gossip``.

    Example:
        >>> from gossip_hvd.methods import SGP
        >>> method = SGP("random_push")
        >>> method.mass(method.start(nodes=4, segments=1, seed=0), number=0)
        1.0
    """

    name: ClassVar[str] = "sgp"
    weighs_by_mass: ClassVar[bool] = True

    topology: str | Topology = "directed_exponential"

    allowed: ClassVar[tuple[str, ...]] = ("doubly", "column")

    @property
    def needs(self) -> Needs:
        """Hooks around the local step, which changes x and not z."""
        return replace(super().needs, hooks=("before_step", "after_step"), segmented=False)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        super().start(nodes, segments, seed)
        return PushSumState(nodes, segments, seed)

    def before_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """x = w z."""
        _scale(parts, _mass(state))

    def after_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """z = x / w."""
        _scale(parts, 1.0 / _mass(state))

    def plan(self, state: State, number: int, me: int) -> Round:
        """One graph for all segments, because a node has one mass."""
        return mixing_round(self.topology_at(number), state, number, me, shared=True)

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """The mass."""
        return (_mass(state),)

    def mixing_factors(self, state: State, arrival: Arrival) -> MixingFactors:
        """The equation for z⁺; steps since the send count with the mass they were made with.

        In an exact average, each node counts with its mass.
        """
        if arrival.stage.rule not in ("mix", "mean"):
            return super().mixing_factors(state, arrival)
        mass = float(arrival.own_note[0])
        masses = [float(arrival.notes[peer][0]) for peer in arrival.peers]
        if arrival.stage.rule == "mean":  # Σ w_j z_j / n, as Σ w_j = n
            pairs = zip((mass, *masses), arrival.masses, strict=True)
            return MixingFactors([w * factor for w, factor in pairs])
        sends = {t.peer: t.weight for t in arrival.stage.sends if t.unit == arrival.unit}
        came = [given(p, m) for p, m in zip(arrival.weights, masses, strict=True)]
        after = _kept(mass, sends.values()) + sum(came)
        return MixingFactors([share / after for share in came], mass / after - 1.0)

    def finish(
        self, state: State, done: Round, own_note: Array, notes: Mapping[int, Array]
    ) -> State:
        """w ← w − what was given + what came."""
        assert isinstance(state, PushSumState)
        if not done.stages:
            return state
        stage = done.stages[0]
        kept = _kept(state.mass, {t.peer: t.weight for t in stage.sends}.values())
        came = {t.peer: given(t.weight, float(notes[t.peer][0])) for t in stage.receives}
        return replace(state, mass=kept + sum(came.values()))

    def levelled(self, state: State) -> State:
        """All nodes have equal weights now, so every mass is 1 again."""
        assert isinstance(state, PushSumState)
        return replace(state, mass=1.0)

    def mass(self, state: State, number: int) -> float:
        """w."""
        return _mass(state)


def _mass(state: State) -> float:
    assert isinstance(state, PushSumState)
    return state.mass


def _kept(mass: float, weights: Iterable[float]) -> float:
    """What is left of a mass when shares with these weights have been given; never zero."""
    return mass - sum(given(weight, mass) for weight in weights)


def _scale(parts: Sequence[Slots], factor: float) -> None:
    if factor != 1.0:
        for part in parts:
            part[WEIGHTS][...] *= part[WEIGHTS].dtype.type(factor)
