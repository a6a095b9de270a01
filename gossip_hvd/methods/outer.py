"""What SlowMo and DiLoCo share: an exact average that a step of an outer optimizer follows."""

from __future__ import annotations

from dataclasses import dataclass, replace

from gossip_hvd.methods.contract import Arrival, Slots, State
from gossip_hvd.methods.global_averaging import GossipPGA
from gossip_hvd.methods.needs import Needs, union
from gossip_hvd.methods.plan import WEIGHTS, Round

SLOW, VELOCITY = "slow", "velocity"

SLOW_MEAN = "slow mean"
"""The rule of an exact average that a slow step follows."""


@dataclass(frozen=True)
class Outer(GossipPGA):
    """Periodic averages; the node that sums a part makes its slow step, and sends it to all."""

    @property
    def needs(self) -> Needs:
        base = super().needs
        return replace(
            base, arrays=union(base.arrays, (SLOW, VELOCITY)), hooks=union(base.hooks, ("begin",))
        )

    def begin(self, state: State, number: int, slots: Slots) -> None:
        """Before the first round, the slow weights are the model that all nodes start with."""
        super().begin(state, number, slots)
        slots[SLOW][...] = slots[WEIGHTS]

    def plan(self, state: State, number: int, me: int) -> Round:
        plan = super().plan(state, number, me)
        if not self.due(state, number) or not plan.stages:
            return plan
        first, *rest = plan.stages
        return replace(plan, stages=(replace(first, rule=SLOW_MEAN), *rest))

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        """The base's mean of this part, then its slow step."""
        if arrival.stage.rule != SLOW_MEAN:
            super().apply(state, arrival, slots)
            return
        super().apply(state, replace(arrival, stage=replace(arrival.stage, rule="mean")), slots)
        if arrival.slot == WEIGHTS:
            self._slow_step(slots)

    def _slow_step(self, slots: Slots) -> None:
        """Replace the mean in the weights by the next slow weights."""
        raise NotImplementedError
