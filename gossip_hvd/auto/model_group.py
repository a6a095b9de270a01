"""Finds the models of a job that train together, such as the parts of one network.

Their rounds hold up the same program and share its link. So no timer takes another model's round
for computation, and models with the same options count as one.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Hashable
from typing import Generic, Protocol, TypeVar

from gossip_hvd.auto.step_times.processor import CpuTimes
from gossip_hvd.auto.step_times.round_timer import RoundTimer

RECENT = 8
"""Models train together if each has had a round during so many rounds of the other."""


class Member(Protocol):
    """The tuner of one model."""

    timer: RoundTimer

    @property
    def group_key(self) -> Hashable:
        """A value that is equal for the models that count as one."""


T = TypeVar("T", bound=Member)


class JobTuners(Generic[T]):
    """The tuners of all models of this rank's job, the oldest first; it keeps none alive."""

    def __init__(self) -> None:
        self._turns: weakref.WeakKeyDictionary[T, deque[int]] = weakref.WeakKeyDictionary()
        self._rounds = 0

    def add(self, tuner: T) -> None:
        """Add the newest model's."""
        self._turns[tuner] = deque(maxlen=RECENT + 1)

    def count_round(self, tuner: T) -> None:
        """Count a round of this model; ``note_round`` does that too."""
        self._rounds += 1
        self._turns[tuner].append(self._rounds)

    def note_round(self, tuner: T, seconds: float, cpu: CpuTimes) -> None:
        """Tell the other models' timers of a round that has taken so long."""
        self.count_round(tuner)
        for other, turns in [*self._turns.items()]:
            if other is not tuner and turns:
                other.timer.leave_out(seconds, cpu)
                if other.group_key == tuner.group_key:
                    other.timer.add_partner(tuner.timer.alone)

    def group_of(self, tuner: T) -> dict[T, float]:
        """Return the models that count as one, the oldest first, with their rounds in one of its.

        Ranks may differ in the result, so nothing but a vote may depend on it.
        """
        found, own = {}, self._turns.get(tuner, deque())
        for other, turns in [*self._turns.items()]:
            if other is tuner:
                found[other] = 1.0
            elif _train_together(own, turns) and other.group_key == tuner.group_key:
                found[other] = _spacing(own) / _spacing(turns)
        return found


def _train_together(own: deque[int], other: deque[int]) -> bool:
    if min(len(own), len(other)) < 2:
        return False
    return other[-1] > own[0] and _spacing(other) <= RECENT * _spacing(own)


def _spacing(turns: deque[int]) -> float:
    """The rounds of all models from one round of a model to its next."""
    return (turns[-1] - turns[0]) / (len(turns) - 1)
