"""Decides when ``compression_ratio="auto"`` changes the ratio: ``update(state, probe, ...)``.

The method sends less after ``CONFIRMING`` probes in a row have found the link overloaded. It sends
more after some probes have all found room, and each overload doubles their number, so a link that
lets short bursts pass does not make it change back and forth.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from gossip_hvd.auto.probing import (
    CONFIRMING,
    FEWEST_WITH_ROOM,
    MOST_WITH_ROOM,
    rounds_between_probes,
)
from gossip_hvd.auto.rule import BRIEF
from gossip_hvd.methods.contract import Method, State

LINK_SHARE, HIDDEN = 0.5, 0.9
"""The parts of a step that a sparse round may fill: with its bytes, which leaves the rest of the
link to others, and with its bytes and its latency."""

EXPOSED = 0.1
"""The part of a step for which bytes are worth waiting where the latency leaves them no room."""

OVERLOADED = 1.1
"""A link with a higher ``LinkProbe.load`` is overloaded."""

LOAD_AFTER_OVERLOAD = 0.55
"""Once the link has been overloaded, no lower load is believed, so bytes rise in small steps."""

SLOWED = 1.2
"""Steps that take so many times as long as the last probe predicts call for the next one."""


class LinkProbe(NamedTuple):
    """The seconds of a delayed round that all ranks have begun together.

    Attributes:
        compute: between two rounds.
        work: in which a rank selects and merges, while the step waits.
        transfer: that the bytes take, without the latency.
        latency: of all stages.

    Example:
        >>> from gossip_hvd.auto.ratio_policy import LinkProbe
        >>> LinkProbe(compute=0.2, work=0.01, transfer=0.4, latency=0.025).load
        4.0
    """

    compute: float
    work: float
    transfer: float
    latency: float

    @property
    def load(self) -> float:
        """The time of the bytes, over the time that they may take."""
        hidden = min(LINK_SHARE * self.compute, HIDDEN * self.compute - self.latency)
        room = max(hidden, EXPOSED * max(self.compute, self.latency), BRIEF)
        return max(0.0, self.transfer) / room

    @property
    def work_share(self) -> float:
        """The time of selecting and merging, over that of the computation."""
        return self.work / max(self.compute, BRIEF)

    @property
    def step(self) -> float:
        """The seconds of a step whose round is delayed."""
        return max(self.compute + self.work, self.transfer + self.latency)

    @property
    def rounds_to_next(self) -> int:
        """Rounds until the next probe, which costs its own exchange and two votes."""
        exchange = min(self.transfer + self.latency, self.compute)
        return rounds_between_probes(self.step, exchange + 4 * self.latency)


@dataclass(frozen=True)
class RatioState:
    """All that the policy remembers.

    Attributes:
        loads: of the probes since the last change.
        probes_needed: that must find room before the method sends more.
        rounds_to_probe: from the last vote to the next probe; 0 if that round is one itself.
        usual_step: seconds; only this may differ between ranks.
        is_alarmed: whether a node has said since the last probe that its steps have slowed.
    """

    loads: tuple[float, ...] = ()
    probes_needed: int = FEWEST_WITH_ROOM
    rounds_to_probe: int = 0
    usual_step: float = math.inf
    is_alarmed: bool = False

    def has_slowed(self, step: float) -> bool:
        """Whether steps of so many seconds call for a probe."""
        return step > SLOWED * self.usual_step + BRIEF


def update(
    state: RatioState, probe: LinkProbe, method: Method, before: State
) -> tuple[RatioState, State]:
    """Return the state after a probe, and the method's state with the ratio that it calls for."""
    loads = (*state.loads[-MOST_WITH_ROOM:], probe.load)
    explains_alarm = state.is_alarmed and probe.step > probe.compute + probe.work
    usual = max(probe.step, state.usual_step) if state.is_alarmed else probe.step
    needed, rounds, after = state.probes_needed, 0, before
    if probe.load > OVERLOADED and method.tuned(before, probe.load, probe.work_share) != before:
        confirming = 1 if explains_alarm else CONFIRMING
        load = min(loads[-confirming:])
        if len(loads) >= confirming and load > OVERLOADED:
            needed = min(2 * needed, MOST_WITH_ROOM)
            after = method.tuned(before, load, probe.work_share)
    else:
        rounds = probe.rounds_to_next
        load = max(loads[-needed:])
        if needed > FEWEST_WITH_ROOM:
            load = max(load, LOAD_AFTER_OVERLOAD)
        if len(loads) >= needed and load < 1:
            after = method.tuned(before, load, probe.work_share)
    state = RatioState(loads, needed, rounds, usual)
    return (state if after == before else replace(state, loads=(), rounds_to_probe=1)), after
