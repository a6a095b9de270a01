"""Averaged momentum: the optimizer's history is mixed with the same matrix as the weights.

    x_i ← Σ_j W_ij (x_j − γ v_j) ;   v_i ← Σ_j W_ij v_j

Other treatments of momentum: it stays *local* with all methods that say nothing else; for
quasi-global momentum see ``quasi_global.py``, for DecentLaM ``decentlam.py``.

| paper | here |
|---|---|
| v, momentum or Adam's m | slot ``"momentum"`` |
| Adam's second moment | slot ``"variance"`` |
| W | that of ``base`` |

Cost: the base's bytes for each slot: twice as many with SGD's momentum, three times with Adam. No
memory except the receive buffers.

Differs from the papers: a variance that is merged late stays at zero or above; the difference form
alone does not guarantee this.

References: GossipGraD's code (weights and history); Balu et al., "Decentralized deep learning
using momentum-accelerated consensus", ICASSP 2021; "DmSGD" in Ying et al., NeurIPS 2021.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import HISTORIES, Arrival, Method, Slots, State
from gossip_hvd.methods.needs import Needs, union
from gossip_hvd.methods.over import Over
from gossip_hvd.methods.plan import VARIANCE, WEIGHTS, Round, Transfer
from gossip_hvd.methods.registry import registered


@dataclass(frozen=True, kw_only=True)
class History(Method):
    """The common part of all methods that use the optimizer's history: which slots it has.

    Attributes:
        optimizer: the name of the optimizer; adapters set it.
    """

    optimizer: str = "SGD"

    @property
    def history(self) -> tuple[str, ...]:
        """The slots of the optimizer's history."""
        return HISTORIES[self.optimizer]

    @property
    def needs(self) -> Needs:
        return replace(super().needs, optimizers=tuple(HISTORIES))

    def fitted(self, optimizer: str) -> Method:
        return replace(super().fitted(optimizer), optimizer=optimizer)  # type: ignore[call-arg]

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """Mix the cell; a variance stays at zero or above."""
        super().apply(state, arrival, slots)
        if arrival.slot == VARIANCE:
            np.maximum(slots[VARIANCE], 0, out=slots[VARIANCE])


@registered
@dataclass(frozen=True)
class AveragedMomentum(History, Over):
    """The base's rounds, for the weights and for the optimizer's momentum.

    v_i ← Σ_j W_ij v_j beside x_i ← Σ_j W_ij x_j, as in Balu et al., "Decentralized deep learning
    using momentum-accelerated consensus", ICASSP 2021 (arXiv 2010.11166).

    Attributes:
        base: a method that exchanges weights, or its name.
        optimizer: the name of the optimizer whose momentum is averaged; ``DistributedOptimizer``
            sets it.

    Example:
        >>> from gossip_hvd.methods import AveragedMomentum
        >>> AveragedMomentum("crossover").writes
        ('weights', 'momentum')
    """

    name: ClassVar[str] = "averaged_momentum"

    @property
    def needs(self) -> Needs:
        base = super().needs
        return replace(
            base,
            writes=union(base.writes, self.history),
            gossips=base.gossiped and union(base.gossiped, self.history),
            averages=base.averages and union(base.averages, self.history),
        )

    def start(self, nodes: int, segments: int, seed: int) -> State:
        require_weights(self, self.inner)
        return super().start(nodes, segments, seed)

    def plan(self, state: State, number: int, me: int) -> Round:
        """The base's round, with the same transfers for each slot of the history."""
        plan = super().plan(state, number, me)
        stages = tuple(
            replace(
                stage,
                sends=tuple(self._with_history(stage.sends)),
                receives=tuple(self._with_history(stage.receives)),
            )
            for stage in plan.stages
        )
        return replace(plan, stages=stages)

    def _with_history(self, transfers: tuple[Transfer, ...]) -> Iterator[Transfer]:
        for slot in (WEIGHTS, *self.history):
            yield from (replace(transfer, slot=slot) for transfer in transfers)


def require_weights(method: Method, base: Method) -> None:
    """Raise ConfigError if the base exchanges anything but weights."""
    if base.writes != (WEIGHTS,):
        raise ConfigError(
            f"method {method.name!r} works over methods that exchange weights alone, and "
            f"{base.name!r} exchanges {', '.join(base.writes)}: use another base."
        )
