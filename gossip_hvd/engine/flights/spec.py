"""What a flight, its stages and their arithmetic all know of a round."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from functools import cached_property

from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.buffer.mixing import Array
from gossip_hvd.engine.arithmetic.chunks import Key
from gossip_hvd.engine.flights.backward import gossips_early
from gossip_hvd.engine.flights.timing import rules_for
from gossip_hvd.engine.rank_context import RankContext
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.plan import Round


@dataclass(eq=False)
class RoundSpec:
    """One round of one method on one rank; how it is run follows from plan, method and timing.

    Attributes:
        ctx: has the values that it exchanges.
        method: mixes what arrives.
        state: the method's, before the round.
        plan: what to exchange.
        sequence: counts flights, equal on all ranks.
        timing: ``"blocking"``, ``"backward"`` or ``"delayed"``.
        note: this node's.
        ignored: whether the weights were replaced meanwhile. Then the messages still arrive, since
            peers need theirs, but nothing is mixed.
        keeps_own_values: whether the ranks of the node may have different weights, as before a
            broadcast of what one has loaded. Then none takes the others' shards.
        rules: what follows from its timing.
        predicted: whether it sends predictions of the values that it is applied to.
        late: whether it sends a snapshot, and is applied in difference form after a local step.
        momentum: μ if it sends the weights ahead (``methods/drift_correction.py``); otherwise 0.
        learned_steps: with ``momentum``, the chunks for which it has left μ Δ in the array a.
        known_steps: those of the round before it.
        renews: whether applying a chunk may also fill its copy with what the next round sends.
        standard: whether the method's ``message`` and ``apply`` are those of ``Method``.
        pipelined: whether its two stages run at the same time, as those of a sparse sum do.
        messages: of a sparse sum, by stage and chunk, those of each node, this one included.
    """

    ctx: RankContext
    method: Method
    state: State
    plan: Round
    sequence: int
    timing: str
    note: Array
    ignored: bool = False
    keeps_own_values: bool = False

    def __post_init__(self) -> None:
        self.rules = rules_for(self.timing, self.plan)
        self.predicted, self.late = self.rules.sends_prediction, self.rules.applies_difference
        drift = self.ctx.drift_correction.of_method(self.method)
        self.momentum = drift.momentum if self.rules.ends_in_next_step else 0.0
        self.learned_steps: set[Key] = set()
        self.known_steps: set[Key] = set()
        self.renews = not self.momentum
        self.standard = self.predicted or self.method.standard_mixing
        if self.ctx.bucket and not self.standard:  # It is as plain as if it had been predicted.
            self.standard = gossips_early(self.method, self.plan)
        self.pipelined = self.plan.sparse and len(self.plan.stages) == 2
        self.messages: dict[tuple[int, Key], dict[int, Bytes]] = defaultdict(dict)

    @cached_property
    def has_pure_receivers(self) -> bool:
        """Whether it is gossip that sends a segment to a node from which it does not receive it.

        Any other receiver has to be waited for anyway, since this node needs its values.
        """
        if [stage.rule for stage in self.plan.stages] != ["mix"]:
            return False
        (stage,) = self.plan.stages
        sources = {(transfer.unit, transfer.peer) for transfer in stage.receives}
        return any((transfer.unit, transfer.peer) not in sources for transfer in stage.sends)

    @property
    def where(self) -> str:
        """Rank, node and round, for errors."""
        return f"rank {self.ctx.rank} (node {self.ctx.node}), round {self.plan.number}"
