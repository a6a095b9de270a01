"""The rounds of one node late in training, as its method plans them; nothing is exchanged."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from functools import cached_property, lru_cache

import numpy as np

from gossip_hvd.methods.contract import Context, Method, State
from gossip_hvd.methods.plan import Round

LATE = math.lcm(*range(1, 19), 50, 64)
"""A round in which first phases are over, and the usual periods begin anew."""

LONGEST = 100
"""The longest period, in rounds, that is looked for."""

REPORTED = Context(rate=0.1, loss=1.0)
"""What every node reports in every round: the loss and the learning rate stay as they are."""


def planned(
    method: Method, nodes: int, segments: int, seed: int = 0
) -> Iterator[tuple[State, Round]]:
    """Node 0's rounds from round ``LATE`` on, each with the method's state before it."""
    state = method.start(nodes, segments, seed)
    for number in itertools.count(LATE):
        state = method.observe(state, number, REPORTED)
        plan = method.plan(state, number, 0)
        yield state, plan
        note = np.asarray(method.note(state, number, REPORTED), np.float64)
        peers = {t.peer for stage in plan.stages for t in stage.receives} if note.size else ()
        state = method.finish(state, plan, note, dict.fromkeys(peers, note))


class Course:
    """Node 0's rounds late in training, each planned when it is first asked for.

    Args:
        method: the method.
        nodes: the number of nodes.
        segments: the number of segments of the model.
        seed: of random peers.
    """

    def __init__(self, method: Method, nodes: int, segments: int = 1, seed: int = 0) -> None:
        self.method, self.nodes, self.segments = method, nodes, segments
        self._seed = seed
        self._begin()

    def _begin(self) -> None:
        self._coming = planned(self.method, self.nodes, self.segments, self._seed)
        self._past: list[tuple[State, Round]] = []

    def first(self, count: int) -> list[tuple[State, Round]]:
        """The first rounds, each with the method's state before it."""
        try:
            self._past += itertools.islice(self._coming, max(0, count - len(self._past)))
        except BaseException:  # It has ended the generator, and the course may be used again.
            self._begin()
            raise
        return self._past[:count]

    @cached_property
    def period(self) -> int:
        """After how many rounds the method exchanges the same amount again.

        The number does not depend on how many nodes there are, so four are planned. If no period of
        up to ``LONGEST`` rounds is found, it is twice that.
        """
        few = self if self.nodes == 4 else Course(self.method, 4, self.segments)
        found = [_kind(plan) for _, plan in few.first(2 * LONGEST)]
        periods = range(1, LONGEST + 1)
        return next((p for p in periods if found[p:] == found[:-p]), 2 * LONGEST)


def course_of(method: Method, nodes: int, segments: int) -> Course:
    """Return a course that all predictions for this method share, since planning takes long."""
    try:
        return _shared_course(method, nodes, segments)
    except TypeError:  # A user's method has an option that cannot be hashed.
        return Course(method, nodes, segments)


_shared_course = lru_cache(maxsize=64)(Course)


def _kind(plan: Round) -> tuple[tuple[str, int], ...]:
    """The rule of each stage, and how many parts of the model it sends."""
    return tuple((s.rule, len({(t.slot, t.unit) for t in s.sends})) for s in plan.stages)
