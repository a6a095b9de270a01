"""Quasi-global momentum: the momentum follows the change of the mixed weights, not the gradient.

    SGD    m = μ m̂ + g ;  x½ = x − η m  (Nesterov: x − η (g + μ m)) ;  x⁺ = Σ_j W_ij x½_j
           m̂ ← μ m̂ + (1 − μ) (x − x⁺) / η
    Adam   m = β1 m̂ + (1 − β1) g ;  v = β2 v̂ + (1 − β2) g² ;  x½, x⁺ as above
           d = (x − x⁺) / ‖x − x⁺‖
           m̂ ← β1 m̂ + (1 − β1) d ;  v̂ ← β2 v̂ + (1 − β2) d²

The optimizer computes m and v itself: between two steps, its buffers contain m̂ and v̂.

| paper | here |
|---|---|
| μ, β1 | ``mu``; must be the optimizer's own |
| β2 | ``beta2`` |
| η | the learning rate of each element |
| m̂, v̂ | the optimizer's buffers; during its step, replicas ``"qg_momentum"``, ``"qg_variance"`` |
| x | replica ``"qg_start"`` |
| W | that of ``base`` |

Cost: no more bytes than the base; memory for two more models on each rank (three with Adam).

Differs from the authors' code: x − x⁺ is taken in every step, also in one without exchange; where
the learning rate is 0 it counts as 0. With one node it is the plain optimizer.

Reference: Lin, Karimireddy, Stich, Jaggi, "Quasi-global momentum: accelerating decentralized deep
learning on heterogeneous data", ICML 2021 (arXiv 2102.04761).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from gossip_hvd.buffer.mixing import Array, accumulator, minus
from gossip_hvd.methods.contract import RATE, Slots, State
from gossip_hvd.methods.momentum import History, require_weights
from gossip_hvd.methods.needs import Needs, union
from gossip_hvd.methods.over import Over
from gossip_hvd.methods.plan import MOMENTUM, VARIANCE, WEIGHTS
from gossip_hvd.methods.registry import registered

START = "qg_start"
TRACKED = {MOMENTUM: "qg_momentum", VARIANCE: "qg_variance"}


@registered
@dataclass(frozen=True)
class QuasiGlobal(History, Over):
    """Quasi-global momentum: the momentum follows the change of the weights after mixing.

    m̂ ← μ m̂ + (1 − μ)(x − x⁺) / η: Lin, Karimireddy, Stich, Jaggi, "Quasi-global momentum",
    ICML 2021 (arXiv 2102.04761).

    Attributes:
        base: a method that exchanges weights, or its name.
        mu: the optimizer's own momentum μ, or Adam's β1.
        beta2: Adam's own β2.
        optimizer: the name of the optimizer; ``DistributedOptimizer`` sets it.

    Example:
        >>> from gossip_hvd.methods import QuasiGlobal
        >>> QuasiGlobal("crossover", mu=0.9).replicas  # its memory, each as large as the model
        ('qg_start', 'qg_momentum')
    """

    name: ClassVar[str] = "quasi_global"

    mu: float = 0.9
    beta2: float = 0.999

    @property
    def needs(self) -> Needs:
        """The hooks set the optimizer's buffers; replicas keep x, m̂ and v̂ during the step."""
        base = super().needs
        return replace(
            base,
            writes=union(base.writes, self.history),
            replicas=union(base.replicas, (START,), (TRACKED[slot] for slot in self.history)),
            hooks=union(base.hooks, ("before_step", "end_step")),
            rate=True,
            gossips=base.gossiped,
        )

    def start(self, nodes: int, segments: int, seed: int) -> State:
        require_weights(self, self.inner)
        return super().start(nodes, segments, seed)

    def before_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """Keep copies of x, m̂ and v̂, which the optimizer changes."""
        for part in parts:
            part[START][...] = part[WEIGHTS]
            for slot in self.history:
                part[TRACKED[slot]][...] = part[slot]
        if "before_step" in self.inner.hooks:
            super().before_step(state, number, parts)

    def end_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        """Update m̂ and v̂ with x − x⁺."""
        if "end_step" in self.inner.hooks:
            super().end_step(state, number, parts)
        moved = [_moved(part) for part in parts]
        if VARIANCE in self.history:
            self._follow_direction(parts, moved)
        else:
            for part, movement in zip(parts, moved, strict=True):
                rate = part[RATE]
                np.divide(movement, rate, out=movement, where=rate > 0)
                _track(part[TRACKED[MOMENTUM]], movement, self.mu)
        for part in parts:
            for slot in self.history:
                part[slot][...] = part[TRACKED[slot]]

    def _follow_direction(self, parts: Sequence[Slots], moved: Sequence[Array]) -> None:
        norm = float(sum(np.sum(np.square(m, dtype=np.float64)) for m in moved)) ** 0.5
        for part, movement in zip(parts, moved, strict=True):
            if norm:
                movement /= movement.dtype.type(norm)
            _track(part[TRACKED[MOMENTUM]], movement, self.mu)
            _track(part[TRACKED[VARIANCE]], np.square(movement), self.beta2)


def _moved(part: Slots) -> Array:
    """The values of x − x⁺."""
    now = part[WEIGHTS]
    return minus(part[START], now, accumulator(now.dtype))


def _track(tracked: Array, value: Array, keep: float) -> None:
    """Let ``tracked`` move to keep · tracked + (1 − keep) · value."""
    kind = value.dtype.type
    tracked[...] = kind(keep) * tracked + kind(1.0 - keep) * value
