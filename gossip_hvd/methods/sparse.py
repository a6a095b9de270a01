"""Sparse updates of one shared model: hundreds of times fewer bytes than all-reduce.

All nodes hold the same θ. Node i trains its replica x_i with the user's optimizer, whose move in a
step is Δ. In each round one of H parts of the model has its turn:

    step      x_i ← x_i + s Δ + s c (Δ − Δ_before)           ``engine/weights/lead.py``
    send      c_i = top_k(d_i) ,   d_i = x_i − θ + e_i       its largest unsent progress
    sum       c̄ = top_k(clip(Σ_j π_j c_j))                   by each chunk's owner, for all
    merge     d_i ← d_i − c_i + δ (c̄ − c_i)  where c̄ ≠ 0     one step later if delayed
              θ ← θ + g c̄ ;   x_i ← θ + κ d_i ;   e_i ← β (1 − κ) d_i

| symbol | here |
|---|---|
| θ, e | arrays ``"shared"``, ``"residual"`` |
| top_k, clip | ``compression/sparse.py`` |
| s, c, δ | ``local_rate``, ``lead``, ``drift`` |
| H, g, κ, β | ``turns``, ``gain``, ``kept``, ``decay`` |
| k | follows from H and ``compression_ratio`` |

Two nodes send c_i to each other, and both take the clipped sum without a second top_k.

- The gain lets machines add speed. Adam divides by the noise of one node, and a mean of n nodes has
  √n times less, so all-reduce moves √n times as far as the mean of the replicas. SGD does not
  divide, so its local steps are shortened instead, which also keeps them stable.
- Such a gain overshoots where the nodes agree. Clipping measures that in every block, and lowers
  the gain there as far as 0.95.
- It also oscillates, since momentum lags and the residual lags again. The lead cancels most of the
  first lag. Optimizers whose momentum is not known get no lead, and a lower gain.
- These constants make Adam learn as all-reduce would at a higher rate than the user's. That pays if
  each node keeps its batch, and overshoots if the rate is already the best for the batch of all
  nodes. Version 3 is for that case: g = √n is all that Adam's noise explains, a slightly longer
  local step makes up for the progress that decays unsent, and the lead is a third of the lag.
- If the nodes' data differ, c_i − c̄ points the same way in every turn. δ moves the replica against
  it, as SCAFFOLD's control variate does, but without an array for it.
- Nodes may have different numbers of samples in a step: node i has r_i times those of the largest,
  so n nodes are worth w = Σ r_i such nodes. Adam makes a small batch's step as long as a large
  one's, while its signal falls with the root of the batch, so s is multiplied by √r_i. The gain is
  that of w nodes: each node sends u c_i with u = √(n / w), which needs no agreement, and takes u
  out again in its own terms of the merge. SGD's gradients have been weighted by their samples
  already, so it only needs a smaller u, and a limit on the largest node's step.

θ only moves by sums, so it must begin equal. Nodes that begin, or begin again after the program
has changed the weights, compare a checksum. If it differs, the next round is an exact mean.

Cost: the bytes of a float32 all-reduce over ``compression_ratio``; in memory two more shards and
one copy of the model.

References: the combination is ours. κ = 0 is close to Sarfi et al., "SparseLoCo", 2025
(arXiv 2508.15706), κ = 1 to Wang et al., "CocktailSGD", ICML 2023. Parts take turns as in Douillard
et al., "Streaming DiLoCo", 2025 (arXiv 2501.18512).
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from numbers import Real
from typing import Any, ClassVar

import numpy as np

from gossip_hvd.buffer import mixing
from gossip_hvd.buffer.mixing import Array, accumulator
from gossip_hvd.buffer.turns import BLOCK
from gossip_hvd.compression.sparse import TopK
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Arrival, Context, Method, Slots, State, StepFactors
from gossip_hvd.methods.needs import Needs
from gossip_hvd.methods.plan import WEIGHTS, Round, exact_mean, sparse_sum

SHARED, RESIDUAL, LEAD = "shared", "residual", "lead"

NEEDS = Needs(
    arrays=(SHARED, RESIDUAL),
    replicas=(LEAD,),
    hooks=("begin",),
    shared=SHARED,
    lead=LEAD,
    gossips=(),
    segmented=False,
)

MILDEST, USUAL, STRONGEST = 20, 250, 1000
"""Values of ``compression_ratio``."""

RATIOS = (50, 80, 125, 180, USUAL, 350, 500, 700, STRONGEST)
"""Those that ``"auto"`` takes; at the first, two nodes learn about as fast as with all-reduce."""

SPARE, LARGEST_RISE = 0.9, 2.5
"""The load that a new ratio may be predicted to have, and by how much one change may raise the
bytes: a link may let a few bytes pass in a burst, faster than it carries many."""

WORTH_OF_BYTES = 0.07
"""Which part of the steps is saved by e times as many bytes: a tenth from a ratio of 250 to 50."""

WORTH_FOR_A_PAIR = 0.01
"""The same for two nodes with version 3, which reach one machine's loss at the usual ratio."""

ADAM = re.compile(r"(Fused|Paged)?AdamW?(\d+bit)?")
"""The names of optimizers whose step is Adam's."""

DRIFT, DRIFT_OF_MANY = 0.7, 0.55
"""The largest default δ, and δ (1 − 1/n); from about 0.7 on, the nodes' residuals oscillate."""

GAIN, CLIPPED_GAIN = 1.65, 0.95
"""The default g over √n; and what clipping leaves of g where all nodes agree."""

RATE_OF_SGD = 0.8
"""The default s of SGD, times ∛n."""

CANCELLED_LAG, LONGEST_LEAD = 0.9, 20
"""Which part of the momentum's lag the default lead cancels, and the largest default c."""

SHORT_LEAD, LONGER_STEP = 1 / 3, 1.3
"""Version 3 with Adam: which part of the lag its lead cancels, and its s from a ratio of 200 on."""

LARGEST_WEIGHT = 1.15
"""The most that one node's message may count in θ with u; this bounds u g / n."""

SGD_AMPLIFICATION = 3
"""The lead multiplies an oscillation from step to step by s (1 + 2c). Adam's steps are bounded,
but SGD diverges where all-reduce does not if this factor is much larger."""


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


def _has_compiled_loop(*arrays: Any) -> bool:
    """Whether ``buffer/mixing.c`` can take these arrays; it computes the same bits in one pass."""
    return isinstance(arrays[0], np.ndarray) and mixing.fit(*arrays)


def _unsent(slots: Slots) -> Array:
    """d = x − θ + e."""
    x = slots[WEIGHTS]
    if _has_compiled_loop(x, slots[SHARED], slots[RESIDUAL]):
        d = np.empty_like(x)
        mixing.run("unsent", (), x, slots[SHARED], slots[RESIDUAL], d)
        return d
    d = _widened(x)
    d -= slots[SHARED]
    d[x == slots[SHARED]] = 0  # Equal infinities do not differ.
    d += slots[RESIDUAL]
    return d


@dataclass(frozen=True)
class SparseState(State):
    """The state of ``Sparse``.

    Attributes:
        ratio: how many times fewer bytes it sends.
        trials: above 0 if the ratio follows the link. Stored states have this name for it.
        apart: whether the nodes have begun with different θ.
        version: of the rule that this run follows; a resumed run keeps the one that it has had.
        share, mean_share: r_i of this node, and w / n, as the last round's ``Context`` had them.
    """

    ratio: float
    trials: int = 0
    apart: bool = False
    version: int = 2
    share: float = 1.0
    mean_share: float = 1.0


@dataclass(frozen=True)
class Sparse(Method):
    """The method of ``recipe="sparse"``: nodes send only the largest entries of their progress.

    Each step also sends 16 bytes to every other node, which lowers the ratio of tiny models: with
    20,000 weights, 250 becomes 228 on 4 nodes, and 180 on 16.

    Attributes:
        compression_ratio: how many times fewer bytes than a float32 all-reduce, from 20 to 1,000.
            With ``"auto"`` it follows the link, as the lowest whose bytes take half of a step.
        gain: g; None for 1.65 √n (1.9 for two nodes) with Adam, AdamW and SGD, and ∛n with other
            optimizers. Below a ratio of 200 less progress decays unsent, and g is lower.
        kept: κ, the part of the unsent progress that stays in the replica.
        decay: β, what is left of the rest after a turn.
        turns: H; None for 5, or down to 2 at ratios below 180.
        relayed: how many times as many values the owner of a chunk sends as each node; n at most.
        lead: c; None for 0.9 of the lag β₁ / (1 − β₁) with Adam, at most (3 / s − 1) / 2 with
            SGD, and 0 with other optimizers. It grows to this value as the momentum builds up.
        local_rate: s; None for 0.8 / ∛n with SGD unless ``gain`` is given, and otherwise 1.
        drift: δ; None for 0.7, falling to 0.55 with many nodes, and less below a ratio of 200.
        version: 3 for one machine's batch and learning rate, divided among the nodes. It differs
            with Adam and AdamW only, whose defaults are then g = √n, s = 1.3 (less below a ratio of
            200) and c = ⅓ of the lag.
        optimizer, momentum: the optimizer's name and its momentum; the adapters set them.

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
    lead: float | None = None
    local_rate: float | None = None
    drift: float | None = None
    version: int = 2
    optimizer: str = ""
    momentum: float = field(default=0.0, repr=False)

    def __post_init__(self) -> None:
        turns, gain = (1 if one is None else one for one in (self.turns, self.gain))
        parts = 0 <= self.kept <= 1 and 0 <= self.decay <= 1
        if not (parts and 0 < gain < math.inf and turns in range(1, 101) and self.relayed >= 1):
            raise ConfigError(
                f"{self}: expected gain > 0, kept and decay from 0 to 1, turns from 1 to 100, and "
                "relayed ≥ 1."
            )
        lead, rate = self.lead or 0, 1 if self.local_rate is None else self.local_rate
        if not (0 <= lead <= 100 and 0 < rate <= 1 and 0 <= (self.drift or 0) <= 1):
            raise ConfigError(
                f"{self}: expected lead from 0 to 100, local_rate above 0 and at most 1, and drift "
                "from 0 to 1."
            )
        if self.version not in (2, 3):
            raise ConfigError(
                f"{self}: expected version 2 or 3. A checkpoint of version 1 resumes with either."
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
        return NEEDS

    def fitted(self, optimizer: str) -> Method:
        return replace(self, optimizer=optimizer)

    def with_momentum(self, momentum: float) -> Method:
        return replace(self, momentum=momentum)

    def options(self) -> dict[str, Any]:
        """Those that the user chooses."""
        return {k: v for k, v in super().options().items() if k not in ("optimizer", "momentum")}

    def budget(self, ratio: float, nodes: int) -> tuple[int, tuple[TopK, ...]]:
        """H, and the codec of each stage."""
        turns = int(self.turns or min(5, max(min(3, ratio // 8), round(ratio / 40))))
        return turns, _codecs(ratio, turns, (1,) if nodes < 3 else (1, min(nodes, self.relayed)))

    def _is_calibrated(self, state: SparseState) -> bool:
        """Whether the defaults are those of version 3, which match all-reduce at the same rate."""
        return state.version == 3 and bool(ADAM.fullmatch(self.optimizer))

    def gain_in(self, state: SparseState) -> float:
        """g for the nodes and the compression ratio of a run."""
        if self.gain:
            return self.gain
        if self._is_calibrated(state):
            return math.sqrt(state.nodes)
        strength = min(1, state.ratio / 200)
        if self.optimizer == "SGD" or ADAM.fullmatch(self.optimizer):
            full = min(GAIN * math.sqrt(state.nodes), CLIPPED_GAIN * state.nodes)
            return full * (1 + (GAIN - 1) * strength) / GAIN
        return float(state.nodes ** (strength / 3))

    def drift_in(self, state: SparseState) -> float:
        """δ for the nodes and the compression ratio of a run."""
        if self.drift is not None:
            return self.drift
        full = min(DRIFT, DRIFT_OF_MANY * state.nodes / (state.nodes - 1))
        return full * (1 + min(1, state.ratio / 200)) / 2

    def _local_rate_in(self, state: SparseState) -> float:
        """s for nodes with equally many samples."""
        if self._is_calibrated(state) and not self.gain:
            return self.local_rate or 1 + (LONGER_STEP - 1) * min(1, state.ratio / 200)
        shortens = self.optimizer == "SGD" and not self.gain
        return self.local_rate or (RATE_OF_SGD / state.nodes ** (1 / 3) if shortens else 1.0)

    def _shortening_in(self, state: SparseState) -> float:
        """The factor that keeps SGD's step on the largest node at most that of a node alone."""
        return min(1.0, state.mean_share / self._local_rate_in(state))

    def message_factor_in(self, state: SparseState) -> float:
        """u: 1 if all nodes have equally many samples."""
        if state.mean_share == 1:
            return 1.0
        weight = self.gain_in(state) / state.nodes
        if self.optimizer == "SGD":
            wanted = state.mean_share**-0.25 / self._shortening_in(state)
        else:
            wanted = state.mean_share**-0.5
        return float(max(1.0, min(wanted, LARGEST_WEIGHT / weight)))

    def observe(self, state: State, number: int, context: Context) -> State:
        """Take over how the samples are divided among the nodes."""
        assert isinstance(state, SparseState)
        if (state.share, state.mean_share) == (context.share, context.mean_share):
            return state
        return replace(state, share=context.share, mean_share=context.mean_share)

    def step_factors(self, state: State, number: int) -> StepFactors:
        """s and c."""
        assert isinstance(state, SparseState)
        sgd, beta, steps = self.optimizer == "SGD", self.momentum, number + 1
        scale = self._local_rate_in(state)
        scale *= self._shortening_in(state) if sgd else math.sqrt(state.share)
        if not 0 < beta < 1:
            return StepFactors(scale, self.lead or 0.0)
        lag = beta / (1 - beta)
        longest: float = LONGEST_LEAD if ADAM.fullmatch(self.optimizer) else 0
        if sgd:  # The largest node's gradient has the factor n / w.
            longest = min(LONGEST_LEAD, (SGD_AMPLIFICATION / (scale / state.mean_share) - 1) / 2)
        cancelled = SHORT_LEAD if self._is_calibrated(state) else CANCELLED_LAG
        lead = min(longest, cancelled * lag) if self.lead is None else self.lead
        # The mean age of the gradients in the momentum, which is 0 in the first step.
        age = lag - steps * beta**steps / (1 - beta**steps)
        return StepFactors(scale, lead * max(0.0, age) / lag)

    @property
    def surviving(self) -> tuple[str, ...]:
        """θ; a residual is lost with its node."""
        return (SHARED,)

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if isinstance(self.compression_ratio, str):
            return SparseState(nodes, segments, seed, USUAL, trials=1, version=self.version)
        return SparseState(nodes, segments, seed, self.compression_ratio, version=self.version)

    def regrouped(self, state: State, nodes: int) -> State:
        """A last node is apart from nobody."""
        assert isinstance(state, SparseState)
        return replace(state, nodes=nodes, apart=state.apart and nodes > 1)

    def tunes(self, state: State) -> bool:
        assert isinstance(state, SparseState)
        return state.trials > 0

    def tuned(self, state: State, load: float, work: float = 0.0) -> State:
        """The mildest ratio whose bytes fit, and whose further arithmetic pays."""
        assert isinstance(state, SparseState)
        turns, _ = self.budget(state.ratio, state.nodes)
        worth = WORTH_FOR_A_PAIR if (state.version, state.nodes) == (3, 2) else WORTH_OF_BYTES

        def suits(ratio: float) -> bool:
            fewer_bytes = ratio / state.ratio
            if load / fewer_bytes > (1 if ratio == state.ratio else SPARE):
                return False
            more_work = work * (turns / self.budget(ratio, state.nodes)[0] - 1)
            pays = more_work <= -worth * math.log(fewer_bytes)
            return fewer_bytes >= 1 or (pays and fewer_bytes >= 1 / LARGEST_RISE)

        return replace(state, ratio=min(filter(suits, (*RATIOS, state.ratio)), default=STRONGEST))

    def chosen(self, state: State) -> str:
        assert isinstance(state, SparseState)
        return f"compression_ratio={state.ratio}"

    def begin(self, state: State, number: int, slots: Slots) -> None:
        self.replicate(slots)

    def replicate(self, slots: Slots) -> None:
        """θ is the model itself, and nothing is unsent: at the start, and after an exact mean."""
        slots[SHARED][...], slots[RESIDUAL][...] = slots[WEIGHTS], 0

    def plan(self, state: State, number: int, me: int) -> Round:
        assert isinstance(state, SparseState)
        if state.apart or state.nodes == 1:
            return exact_mean(number, me, state.nodes)
        turns, (first, *relay) = self.budget(state.ratio, state.nodes)
        first = replace(first, least_factor=min(1.0, CLIPPED_GAIN / self.gain_in(state)))
        return sparse_sum(number, me, state.nodes, turns, (first, *relay))

    def overlaps(self, plan: Round) -> bool:
        """Both stages of a sum of messages may."""
        return not plan.blocking

    def message(self, state: State, number: int, slot: str, unit: int, slots: Slots) -> Array:
        """u d."""
        assert isinstance(state, SparseState)
        d = _unsent(slots)
        if (factor := self.message_factor_in(state)) != 1:
            d *= factor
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
        factor = self.message_factor_in(state)
        drift = self.drift_in(state) / factor
        decayed = self.decay * (1 - self.kept)
        if _has_compiled_loop(own, mean, x, theta, e):
            constants = factor, drift, self.gain_in(state), decayed, self.kept
            mixing.run("sparse_merge", constants, own, mean, x, theta, e)
            return
        d = _unsent(slots)
        own *= mean != 0  # What the owner has left out stays unsent.
        d -= own if factor == 1 else own / factor
        own -= mean
        own *= drift
        d -= own
        mean *= self.gain_in(state)
        theta += mean
        e[...] = decayed * d
        d *= self.kept
        d += theta
        x[...] = d

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        """With which weights this node has begun since the last round, and ``Context.slowed``."""
        return (context.origin, context.slowed) if self.tunes(state) else (context.origin,)

    def finish(
        self, state: State, done: Round, own_note: Array, notes: Mapping[int, Array]
    ) -> State:
        """All nodes hear all notes, so they agree on whether these differ."""
        assert isinstance(state, SparseState)
        differ = any(note[0] != own_note[0] for note in notes.values())
        return replace(state, apart=differ and not done.blocking)
