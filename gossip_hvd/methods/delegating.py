"""A method that leaves each round to another one: all calls are passed on here, once."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods.contract import (
    Arrival,
    Context,
    Method,
    MixingFactors,
    Moment,
    Slots,
    State,
)
from gossip_hvd.methods.plan import Round


@dataclass(frozen=True)
class Delegating(Method):
    """Passes each call on to the method of that round; subclasses override what they change.

    A subclass says which method that is (``delegate``), and where its state is kept
    (``state_of``, ``with_state``).
    """

    def delegate(self, number: int) -> tuple[Method, int]:
        """The method of round ``number``, and the number that the round has for that method."""
        raise NotImplementedError

    def state_of(self, state: State, number: int) -> State:
        """The state of round ``number``'s method."""
        raise NotImplementedError

    def with_state(self, state: State, number: int, inner: State) -> State:
        """``state``, with a new state of round ``number``'s method."""
        raise NotImplementedError

    def has_common_peers(self, number: int) -> bool:
        method, local = self.delegate(number)
        return super().has_common_peers(number) and method.has_common_peers(local)

    def when(self, number: int) -> Moment:
        method, local = self.delegate(number)
        return method.when(local)

    def begin(self, state: State, number: int, slots: Slots) -> None:
        method, inner, local = self._at(state, number)
        method.begin(inner, local, slots)

    def before_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        method, inner, local = self._at(state, number)
        method.before_step(inner, local, parts)

    def after_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        method, inner, local = self._at(state, number)
        method.after_step(inner, local, parts)

    def end_step(self, state: State, number: int, parts: Sequence[Slots]) -> None:
        method, inner, local = self._at(state, number)
        method.end_step(inner, local, parts)

    def observe(self, state: State, number: int, context: Context) -> State:
        method, inner, local = self._at(state, number)
        return self.with_state(state, number, method.observe(inner, local, context))

    def plan(self, state: State, number: int, me: int) -> Round:
        method, inner, local = self._at(state, number)
        return replace(method.plan(inner, local, me), number=number)

    def note(self, state: State, number: int, context: Context) -> Sequence[float]:
        method, inner, local = self._at(state, number)
        return method.note(inner, local, context)

    def message(
        self, state: State, number: int, slot: str, unit: int, slots: Slots
    ) -> Array | None:
        method, inner, local = self._at(state, number)
        return method.message(inner, local, slot, unit, slots)

    def apply(self, state: State, arrival: Arrival, slots: Slots) -> None:
        method, inner, local = self._at(state, arrival.number)
        method.apply(inner, replace(arrival, number=local), slots)

    def mixing_factors(self, state: State, arrival: Arrival) -> MixingFactors:
        method, inner, local = self._at(state, arrival.number)
        return method.mixing_factors(inner, replace(arrival, number=local))

    def finish(
        self, state: State, done: Round, own_note: Array, notes: Mapping[int, Array]
    ) -> State:
        method, inner, local = self._at(state, done.number)
        after = method.finish(inner, replace(done, number=local), own_note, notes)
        return self.with_state(state, done.number, after)

    def mass(self, state: State, number: int) -> float:
        method, inner, local = self._at(state, number)
        return method.mass(inner, local)

    def _at(self, state: State, number: int) -> tuple[Method, State, int]:
        method, local = self.delegate(number)
        return method, self.state_of(state, number), local
