"""A schedule over methods: one from round 0, another from round t₁, and so on.

    phases = {0: "allreduce", 5000: "crossover", 80000: GossipPGA("crossover", period=6)}

SGP and post-local SGD use such schedules against early disagreement: all-reduce or more peers in
the first epochs, when learning rate and gradients are large, and one peer later.

| here | meaning |
|---|---|
| ``phases`` | by its first round, each method or its name |
| ``ScheduleState.phases`` | the state of each |

Cost: that of the phase. The payload slots of all phases are loaded in every phase.

Each phase counts its rounds from 0, so that a graph that is exact after a few rounds begins with
its first one, and each phase starts from its initial state. A phase of ``sgp`` should end with an
exact average (``gossip_pga`` over it with a period that ends there), because the next phase does
not know its masses.

References: hybrid AR/SGP in Assran et al., ICML 2019; Lin et al., ICLR 2020 (post-local SGD).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import ClassVar

from gossip_hvd.errors import ConfigError
from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.delegating import Delegating
from gossip_hvd.methods.needs import Needs, union
from gossip_hvd.methods.registry import canonical, method_of, registered


@dataclass(frozen=True)
class ScheduleState(State):
    """The state of a schedule.

    Attributes:
        phases: the state of every phase, in order.
    """

    phases: tuple[State, ...] = ()


def _default() -> dict[int, str | Method]:
    return {0: "allreduce", 1000: "crossover"}


@registered
@dataclass(frozen=True)
class Schedule(Delegating):
    """Several methods, one after the other.

    Two papers begin with all-reduce and change the method later: Assran et al., ICML 2019
    (arXiv 1811.10792), and Lin et al., ICLR 2020 (arXiv 1808.07217).

    Attributes:
        phases: each method, or its name, by its first round; one of these rounds is 0.

    Example:
        >>> from gossip_hvd.methods import Schedule
        >>> method = Schedule({0: "allreduce", 5000: "crossover"})
        >>> [method.delegate(number)[0].name for number in (0, 4999, 5000)]
        ['allreduce', 'allreduce', 'crossover']
    """

    name: ClassVar[str] = "schedule"

    phases: Mapping[int, str | Method] = field(default_factory=_default)

    def __post_init__(self) -> None:
        if isinstance(self.phases, Mapping):
            named = {start: canonical(method) for start, method in self.phases.items()}
            object.__setattr__(self, "phases", named)

    @cached_property
    def methods(self) -> dict[int, Method]:
        """The methods by their first rounds, in order."""
        return {k: method_of(self.phases[k]).as_part_of(self) for k in sorted(self.phases)}

    @property
    def needs(self) -> Needs:
        """The needs of all phases together; each phase checks its optimizer itself."""
        methods = self.methods.values()
        needs = [method.needs for method in methods]
        # Rounds before the local step never overlap with computation, whatever the timing is.
        after = [method.timings for method in methods if method.when(0) == "step"]
        return Needs(
            timings=tuple(t for t in ("atc", "awc") if all(t in allowed for allowed in after)),
            writes=union(*(n.writes for n in needs)),
            reads=union(*(n.reads for n in needs)),
            arrays=union(*(n.arrays for n in needs)),
            replicas=union(*(n.replicas for n in needs)),
            hooks=union(*(n.hooks for n in needs)),
            loss=any(n.loss for n in needs),
            rate=any(n.rate for n in needs),
            linear=all(method.linear for method in methods),
            no_scaler=any(n.no_scaler for n in needs),
            early_rate=any(n.early_rate for n in needs),
            phased=len(needs) > 1 or any(n.phased for n in needs),
            gossips=union(*(n.gossiped for n in needs)),
            averages=union(*(n.averages for n in needs)),
            quantized=any(n.quantized for n in needs),
            late=any(n.late and n.gossiped for n in needs),
            segmented=any(n.segmented and n.gossiped for n in needs),
        )

    def delegate(self, number: int) -> tuple[Method, int]:
        first = list(self.methods)[self._place(number)]
        return self.methods[first], number - first

    def state_of(self, state: State, number: int) -> State:
        assert isinstance(state, ScheduleState)
        return state.phases[self._place(number)]

    def with_state(self, state: State, number: int, inner: State) -> State:
        assert isinstance(state, ScheduleState)
        phases, place = state.phases, self._place(number)
        return replace(state, phases=(*phases[:place], inner, *phases[place + 1 :]))

    def begins(self, number: int) -> bool:
        """Every phase begins with fresh arrays."""
        return number in self.methods

    def fitted(self, optimizer: str) -> Method:
        return replace(self, phases={k: m.fitted(optimizer) for k, m in self.methods.items()})

    def start(self, nodes: int, segments: int, seed: int) -> State:
        if 0 not in self.phases:
            raise ConfigError(f"phases {sorted(self.phases)}: say which method from round 0 on.")
        states = tuple(m.start(nodes, segments, seed) for m in self.methods.values())
        return ScheduleState(nodes, segments, seed, states)

    def levelled(self, state: State) -> State:
        assert isinstance(state, ScheduleState)
        pairs = zip(self.methods.values(), state.phases, strict=True)
        return replace(state, phases=tuple(m.levelled(own) for m, own in pairs))

    def _place(self, number: int) -> int:
        """Which phase round ``number`` belongs to."""
        return sum(start <= number for start in self.methods) - 1
