"""Sparse updates of one shared model: hundreds of times fewer bytes than all-reduce.

All nodes hold the same θ. Node i trains its replica x_i with the user's optimizer. In each round
one of H parts of the model has its turn:

    send      c_i = top_k(d_i) ,   d_i = x_i − θ + e_i       its largest unsent progress
    sum       c̄ = top_k(Σ_j π_j c_j)                         by each chunk's owner, for all
    merge     d_i ← d_i − c_i [c̄ ≠ 0]                        one step later if delayed
              θ ← θ + g c̄ ;   x_i ← θ + κ d_i ;   e_i ← β (1 − κ) d_i

| symbol | here |
|---|---|
| θ, e | arrays ``"shared"``, ``"residual"`` |
| top_k | ``compression/sparse.py`` |
| H, g, κ, β | ``turns``, ``gain``, ``kept``, ``decay`` |
| k | follows from H and ``compression_ratio`` |

Two nodes send c_i to each other, and both take the sum as it is.

θ only moves by sums, so it must begin equal. Nodes that begin, or begin again after the program
has changed the weights, compare a checksum. If it differs, the next round is an exact mean.

Cost: the bytes of a float32 all-reduce over ``compression_ratio``; two more shards of memory.

References: the combination is ours. κ = 0 is close to Sarfi et al., "SparseLoCo", 2025
(arXiv 2508.15706), κ = 1 to Wang et al., "CocktailSGD", ICML 2023. Parts take turns as in Douillard
et al., "Streaming DiLoCo", 2025 (arXiv 2501.18512).
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from numbers import Real
from typing import Any, ClassVar

import numpy as np

from gossip_hvd.buffer.mixing import Array, accumulator
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.sparse import TopK
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Arrival, Context, Method, Slots, State
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import WEIGHTS, Round, exact_mean, sparse_sum

SHARED, RESIDUAL = "shared", "residual"

MILDEST, USUAL, STRONGEST = 20, 250, 1000
"""Values of ``compression_ratio``."""


@cache
def _codecs(ratio: float, turns: int, widths: tuple[float, ...]) -> tuple[TopK, ...]:
    """The densest that keep to the ratio, if each stage keeps its width times k values."""

    def codecs(k: int) -> tuple[TopK, ...]:
        return tuple(TopK(min(BLOCK, math.ceil(width * k))) for width in widths)

    def cost(k: int) -> int:
        return sum(codec.nbytes(BLOCK) for codec in codecs(k))

    # An all-reduce sends 4 bytes of a weight in as many stages.
    allowed = 4 * len(widths) * BLOCK * turns / ratio
    return codecs(max(1, bisect_right(range(1, BLOCK + 1), allowed, key=cost)))


def _widened(x: Any) -> Array:
    """A copy in at least 32 bits, of an array or of a tensor on a GPU."""
    if isinstance(x, np.ndarray):
        return x.astype(accumulator(x.dtype))
    wide: Array = x.float() if x.element_size() < 4 else x.clone()
    return wide


@dataclass(frozen=True)
class SparseState(State):
    """The state of ``Sparse``.

    Attributes:
        ratio: how many times fewer bytes it sends.
        trials: how often the link is still to be measured, for ``"auto"``.
        apart: whether the nodes have begun with different θ.
    """

    ratio: float
    trials: int = 0
    apart: bool = False


@dataclass(frozen=True)
class Sparse(Method):
    """The method of ``recipe="sparse"``: nodes send only the largest entries of their progress.

    Attributes:
        compression_ratio: how many times fewer bytes than a float32 all-reduce, from 20 to 1,000.
            With ``"auto"`` it is the lowest that the link hides behind a step.
        gain: g; None for ∛n, or 1 with SGD. Adam divides by the noise of one node, of which a mean
            has less. Below a ratio of 200 less progress decays unsent, and g falls towards 1.
        kept: κ, the part of the unsent progress that stays in the replica.
        decay: β, what is left of the rest after a turn.
        turns: H; None for 5, or down to 2 at ratios below 180.
        relayed: how many times as many values the owner of a chunk sends as each node; n at most.

    Example:
        >>> from gossip_hvd.methods import Sparse
        >>> Sparse(compression_ratio=100).arrays
        ('shared', 'residual')
    """

    name: ClassVar[str] = "sparse"

    compression_ratio: float | str = USUAL
    gain: float | None = None
    kept: float = 0.5
    decay: float = 0.95
    turns: int | None = None
    relayed: float = 4

    def __post_init__(self) -> None:
        turns, gain = (1 if one is None else one for one in (self.turns, self.gain))
        parts = 0 <= self.kept <= 1 and 0 <= self.decay <= 1
        if not (parts and 0 < gain < math.inf and turns in range(1, 101) and self.relayed >= 1):
            raise ConfigError(
                f"{self}: expected gain > 0, kept and decay from 0 to 1, turns from 1 to 100, and "
                "relayed ≥ 1."
            )
        ratio: object = self.compression_ratio
        if ratio == "auto":
            return
        if not (isinstance(ratio, Real) and MILDEST <= float(ratio) <= STRONGEST):
            raise ConfigError(
                f"compression_ratio={ratio!r}: expected a number from {MILDEST} to {STRONGEST}, or "
                "'auto'. For less compression use recipe='accurate'."
            )
        object.__setattr__(self, "compression_ratio", round(float(ratio)))

    @property
    def needs(self) -> Needs:
        return Needs(
            arrays=(SHARED, RESIDUAL), hooks=("begin",), shared=SHARED, gossips=(), segmented=False
        )

    def fitted(self, optimizer: str) -> Method:
        return replace(self, gain=1.0) if optimizer == "SGD" and self.gain is None else self

    def budget(self, ratio: float, nodes: int) -> tuple[int, tuple[TopK, ...]]:
        """H, and the codec of each stage."""
        turns = int(self.turns or min(5, max(min(3, ratio // 8), round(ratio / 40))))
        return turns, _codecs(ratio, turns, (1,) if nodes < 3 else (1, min(nodes, self.relayed)))

    @property
    def surviving(self) -> tuple[str, ...]:
        """θ; a residual is lost with its node."""
        return (SHARED,)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if isinstance(self.compression_ratio, str):
            return SparseState(nodes, segments, seed, USUAL, trials=2)
        return SparseState(nodes, segments, seed, self.compression_ratio)

    def regrouped(self, state: State, nodes: int) -> State:
        """A last node is apart from nobody."""
        assert isinstance(state, SparseState)
        return replace(state, nodes=nodes, apart=state.apart and nodes > 1)

    def tunes(self, state: State) -> bool:
        assert isinstance(state, SparseState)
        return state.trials > 0

    def tuned(self, state: State, load: float) -> State:
        """The second trial corrects the first, whose few bytes may have passed in a burst."""
        assert isinstance(state, SparseState)
        ratio = math.ceil(min(STRONGEST, max(MILDEST, state.ratio * load)))
        return replace(state, ratio=ratio, trials=state.trials - 1)

    def chosen(self, state: State) -> str:
        assert isinstance(state, SparseState)
        return f"compression_ratio={state.ratio}"

    def begin(self, state: State, number: int, slots: Slots) -> None:
        """θ is the model itself, and nothing is unsent."""
        slots[SHARED][...], slots[RESIDUAL][...] = slots[WEIGHTS], 0

    def plan(self, state: State, number: int, me: int) -> Round:
        assert isinstance(state, SparseState)
        if state.apart or state.nodes == 1:
            return exact_mean(number, me, state.nodes)
        return sparse_sum(number, me, state.nodes, *self.budget(state.ratio, state.nodes))

    def overlaps(self, plan: Round) -> bool:
        """Both stages of a sum of messages may."""
        return not plan.blocking

    def message(self, state: State, number: int, slot: str, unit: int, slots: Slots) -> Array:
        """d = x − θ + e."""
        x = slots[WEIGHTS]
        d = _widened(x)
        d -= slots[SHARED]
        d[x == slots[SHARED]] = 0  # Equal infinities do not differ.
        d += slots[RESIDUAL]
        return d

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """The merge; an exact average or a broadcast makes its result the shared model."""
        if not arrival.stage.sparse:
            super().apply(state, arrival, slots)
            self.begin(state, arrival.number, slots)
            return
        assert isinstance(state, SparseState)
        x, theta, e = slots[WEIGHTS], slots[SHARED], slots[RESIDUAL]
        own, (mean,) = arrival.sent, arrival.received
        d = self.message(state, arrival.number, WEIGHTS, arrival.unit, slots)
        own *= mean != 0  # What the owner has left out stays unsent.
        d -= own
        mean *= self.gain or state.nodes ** (min(1, state.ratio / 200) / 3)
        theta += mean
        e[...] = self.decay * (1 - self.kept) * d
        d *= self.kept
        d += theta
        x[...] = d

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """With which weights this node has begun since the last round, if it has."""
        return (context.origin,)

    def finish(
        self, state: State, done: Round, own_note: Array, notes: Mapping[int, Array]
    ) -> State:
        """All nodes hear all notes, so they agree on whether these differ."""
        assert isinstance(state, SparseState)
        differ = any(note[0] != own_note[0] for note in notes.values())
        return replace(state, apart=differ and not done.blocking)
