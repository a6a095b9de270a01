"""A method over another one: it changes one thing and leaves the rest to its base.

Periodic averages, slow momentum, quasi-global momentum and others do not say who meets whom. Their
base does. So a method of this kind is as short as its paper's rule.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import ClassVar

from gossip_hvd.methods.contract import Method, State
from gossip_hvd.methods.delegating import Delegating
from gossip_hvd.methods.needs import NO_GOSSIP, Needs
from gossip_hvd.methods.plan import Round
from gossip_hvd.methods.registry import canonical, method_of, registered


@registered
@dataclass(frozen=True)
class Silent(Method):
    """No exchange: every node trains alone. It is the base of local SGD.

    Example:
        >>> from gossip_hvd.methods import GossipPGA, Silent
        >>> GossipPGA(Silent(), period=16).inner.name  # local SGD
        'none'
    """

    name: ClassVar[str] = "none"

    @property
    def needs(self) -> Needs:
        return NO_GOSSIP

    def plan(self, state: State, number: int, me: int) -> Round:
        return Round(number)


@dataclass(frozen=True)
class OverState(State):
    """The state of a method over another.

    Attributes:
        base: the base's state.
    """

    base: State


@dataclass(frozen=True)
class Over(Delegating):
    """A method that changes what its base does.

    Attributes:
        base: a method, or the name of one.
    """

    base: str | Method = "gossip"

    def __post_init__(self) -> None:
        object.__setattr__(self, "base", canonical(self.base))

    @cached_property
    def inner(self) -> Method:
        """The base as a method."""
        return method_of(self.base).as_part_of(self)

    @property
    def needs(self) -> Needs:
        return self._inner_needs

    @cached_property
    def _inner_needs(self) -> Needs:
        """A base that mixes in its own way is not linear, whatever needs it has inherited."""
        needs = self.inner.needs
        # Only rounds after the step are late below another method.
        return replace(needs, linear=self.inner.linear, late=needs.late and bool(needs.gossiped))

    @property
    def standard_mixing(self) -> bool:  # type: ignore[override]
        return self.inner.standard_mixing

    @property
    def weighs_by_mass(self) -> bool:  # type: ignore[override]
        return self.inner.weighs_by_mass

    def delegate(self, number: int) -> tuple[Method, int]:
        return self.inner, number

    def state_of(self, state: State, number: int) -> State:
        assert isinstance(state, OverState)
        return state.base

    def with_state(self, state: State, number: int, inner: State) -> State:
        assert isinstance(state, OverState)
        return state if inner is state.base else replace(state, base=inner)

    def begins(self, number: int) -> bool:
        return self.inner.begins(number)

    def fitted(self, optimizer: str) -> Method:
        super().fitted(optimizer)
        return replace(self, base=self.inner.fitted(optimizer))

    def start(self, nodes: int, segments: int, seed: int) -> State:
        return OverState(nodes, segments, seed, self.inner.start(nodes, segments, seed))

    def levelled(self, state: State) -> State:
        assert isinstance(state, OverState)
        return replace(state, base=self.inner.levelled(state.base))
